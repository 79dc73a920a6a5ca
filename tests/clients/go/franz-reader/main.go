// Prints the first committed values of a topic, one a line: franz-reader BOOTSTRAP TOPIC COUNT.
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
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
		kgo.ConsumeTopics(os.Args[2]),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
	)
	judge.Must(err)
	for left > 0 {
		fetches := client.PollRecords(context.Background(), left)
		judge.Must(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			fmt.Println(string(record.Value))
			left--
		})
	}
}
