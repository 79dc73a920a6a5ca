// What a Go service does with franz-go that reads two topics, one of which somebody deletes.
package main

import (
	"context"
	"os"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"tidelog/clients/judge"
)

const (
	quiet   = "quiet"
	deleted = "deleted"
	fetch   = 1
	maxWait = 200 * time.Millisecond
)

// Counts the requests for records.
type fetches struct{ atomic.Int64 }

func (f *fetches) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if key == fetch {
		f.Add(1)
	}
}

func main() {
	ctx := context.Background()
	counted := &fetches{}
	start := map[int32]kgo.Offset{0: kgo.NewOffset().AtStart()}
	client, err := kgo.NewClient(
		kgo.SeedBrokers(os.Args[1:]...), kgo.WithHooks(counted), kgo.FetchMaxWait(maxWait),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{quiet: start, deleted: start}),
	)
	judge.Must(err)
	admin := kadm.NewClient(client)
	_, err = admin.CreateTopics(ctx, 1, 1, nil, quiet, deleted)
	judge.Must(err)
	reads(client, quiet, func() { writes(client, quiet) })
	reads(client, deleted, func() { writes(client, deleted) })
	_, err = admin.DeleteTopics(ctx, deleted)
	judge.Must(err)

	before, looked := counted.Load(), time.Now()
	for time.Since(looked) < 10*maxWait {
		polls(client, maxWait)
	}
	// One for each wait, and a few for what changed.
	judge.Check(counted.Load()-before < 30, "%d fetches while nothing came", counted.Load()-before)
	reads(client, quiet, func() { writes(client, quiet) })
	client.Close()
	judge.Done()
}

func writes(client *kgo.Client, topic string) {
	record := &kgo.Record{Topic: topic, Value: []byte("value")}
	judge.Must(client.ProduceSync(context.Background(), record).FirstErr())
}

// Expects the next record to be of this topic.
func reads(client *kgo.Client, topic string, happens func()) {
	happens()
	for deadline := time.Now().Add(judge.Patience); ; {
		judge.Check(time.Now().Before(deadline), "no record of %s", topic)
		for _, record := range polls(client, maxWait) {
			judge.Equal("topic", topic, record.Topic)
			return
		}
	}
}

func polls(client *kgo.Client, patience time.Duration) []*kgo.Record {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	return client.PollFetches(ctx).Records()
}
