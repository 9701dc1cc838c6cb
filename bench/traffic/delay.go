// Delay forwards packets between two TUN devices, each after a fixed time. Unlike a TCP proxy, it leaves the window
// to the endpoints, and unlike netem, it needs no kernel module. It exits when its stdin closes.
package main

import (
	"flag"
	"io"
	"log"
	"os"
	"time"
)

const queuePackets = 16384

type packet struct {
	data []byte
	due  time.Time
}

func forward(from, to *os.File, delay time.Duration) {
	queue := make(chan packet, queuePackets)
	go func() {
		for next := range queue {
			time.Sleep(time.Until(next.due))
			if _, err := to.Write(next.data); err != nil {
				log.Fatal(err)
			}
		}
	}()
	buffer := make([]byte, 65536)
	for {
		size, err := from.Read(buffer)
		if err != nil {
			log.Fatal(err)
		}
		queue <- packet{append([]byte(nil), buffer[:size]...), time.Now().Add(delay)}
	}
}

func main() {
	nearFd := flag.Uint("near", 0, "file descriptor of one device")
	farFd := flag.Uint("far", 0, "file descriptor of the other device")
	delay := flag.Duration("delay", 0, "delay in each direction")
	flag.Parse()
	near, far := os.NewFile(uintptr(*nearFd), "near"), os.NewFile(uintptr(*farFd), "far")
	go forward(near, far, *delay)
	go forward(far, near, *delay)
	io.Copy(io.Discard, os.Stdin)
}
