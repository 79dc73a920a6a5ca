// Prints the first committed values of a topic, one a line: franz-reader BOOTSTRAP TOPIC COUNT [GROUP].
// In a group, it continues at the committed offsets, and commits what it has printed.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"tidelog/clients/judge"
)

func main() {
	left, err := strconv.Atoi(os.Args[3])
	judge.Must(err)
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
		kgo.ConsumeTopics(os.Args[2]),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
	}
	isMember := len(os.Args) > 4
	if isMember {
		options = append(options, kgo.ConsumerGroup(os.Args[4]), kgo.DisableAutoCommit())
	}
	client, err := kgo.NewClient(options...)
	judge.Must(err)
	for left > 0 {
		fetches := client.PollRecords(context.Background(), left)
		judge.Must(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			fmt.Println(string(record.Value))
			left--
		})
	}
	if isMember {
		judge.Must(client.CommitUncommittedOffsets(context.Background()))
		client.Close()
	}
}
