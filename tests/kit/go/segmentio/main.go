// A client of segmentio/kafka-go for tests, with the commands of the franz-go client in the parent directory.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	address, command, topic, rest := os.Args[1], os.Args[2], os.Args[3], os.Args[4:]
	config := kafka.ReaderConfig{Brokers: []string{address}, Topic: topic, MaxWait: 100 * time.Millisecond}
	switch command {
	case "produce":
		produce(ctx, address, topic)
	case "consume":
		reader := kafka.NewReader(config)
		check(reader.SetOffset(number(rest[0])))
		consume(ctx, reader, number(rest[1])-number(rest[0]))
		check(reader.Close())
	case "group":
		config.GroupID = rest[0]
		reader := kafka.NewReader(config)
		check(reader.CommitMessages(ctx, consume(ctx, reader, number(rest[1]))))
		check(reader.Close())
	case "time":
		connection := must(kafka.DialLeader(ctx, "tcp", address, topic, 0))
		fmt.Println(must(connection.ReadOffset(time.UnixMilli(number(rest[0])))))
	}
}

func produce(ctx context.Context, address, topic string) {
	var messages []kafka.Message
	for input := bufio.NewReader(os.Stdin); ; {
		var message kafka.Message
		var offset, timestamp int64
		if _, err := fmt.Fscanf(input, "%d %x %x %d\n", &offset, &message.Key, &message.Value, &timestamp); err != nil {
			break
		}
		message.Time = time.UnixMilli(timestamp)
		messages = append(messages, message)
	}
	writer := kafka.Writer{Addr: kafka.TCP(address), Topic: topic, RequiredAcks: kafka.RequireAll, AllowAutoTopicCreation: true}
	check(writer.WriteMessages(ctx, messages...))
	check(writer.Close())
}

func consume(ctx context.Context, reader *kafka.Reader, count int64) (last kafka.Message) {
	out := bufio.NewWriter(os.Stdout)
	defer out.Flush()
	for range count {
		last = must(reader.FetchMessage(ctx))
		fmt.Fprintf(out, "%d %x %x %d\n", last.Offset, last.Key, last.Value, last.Time.UnixMilli())
	}
	return last
}

func number(text string) int64 {
	return must(strconv.ParseInt(text, 10, 64))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
