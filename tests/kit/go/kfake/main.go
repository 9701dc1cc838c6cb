// Runs franz-go's kfake on loopback, prints its addresses, and exits when its standard input is closed.
package main

import (
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kfake"
)

func main() {
	brokers := flag.Int("brokers", 1, "the number of brokers")
	clusterID := flag.String("cluster-id", "kfake", "the cluster id")
	flag.Parse()
	cluster, err := kfake.NewCluster(kfake.NumBrokers(*brokers), kfake.ClusterID(*clusterID))
	if err != nil {
		log.Fatal(err)
	}
	defer cluster.Close()
	fmt.Println(strings.Join(cluster.ListenAddrs(), ","))
	io.Copy(io.Discard, os.Stdin)
}
