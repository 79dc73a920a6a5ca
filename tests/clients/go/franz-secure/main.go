// Runs the tasks of security/program.rs with franz-go.
package main

import (
	"context"
	"crypto/tls"
	"net"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"tidelog/clients/judge"
)

const saslHandshake = 17

func main() {
	judge.RunTasks(run)
}

func run(ctx context.Context, task *judge.Task) error {
	events := &hooks{task: task}
	options := []kgo.Opt{kgo.SeedBrokers(task.Brokers...), kgo.ClientID(task.ClientID),
		kgo.Dialer(events.dial), kgo.WithHooks(events), kgo.DefaultProduceTopic(task.Topic),
		// Compressed, the records would stay below the quota.
		kgo.ProducerBatchCompression(kgo.NoCompression())}
	if task.Mechanism != "CERTIFICATE" {
		options = append(options, kgo.SASL(mechanism(task)))
	}
	if task.Action == "consume" {
		options = append(options, kgo.ConsumerGroup(task.Group), kgo.ConsumeTopics(task.Topic))
	}
	client, err := kgo.NewClient(options...)
	judge.Must(err)
	defer client.Close()
	if err := client.Ping(ctx); err != nil {
		return err
	}
	switch task.Action {
	case "consume":
		return consume(ctx, client, task)
	case "reauthenticate":
		for events.relogins.Load() <= 0 && err == nil {
			time.Sleep(100 * time.Millisecond)
			err = produce(ctx, client, task)
		}
	default:
		for !task.IsComplete() && err == nil {
			err = produce(ctx, client, task)
		}
	}
	return err
}

func mechanism(task *judge.Task) sasl.Mechanism {
	return map[string]sasl.Mechanism{
		"SCRAM-SHA-256": scram.Auth{User: task.User, Pass: task.Password}.AsSha256Mechanism(),
		"SCRAM-SHA-512": scram.Auth{User: task.User, Pass: task.Password}.AsSha512Mechanism(),
		"PLAIN":         plain.Auth{User: task.User, Pass: task.Password}.AsMechanism(),
		"OAUTHBEARER":   oauth.Auth{Token: task.Token()}.AsMechanism(),
	}[task.Mechanism]
}

func produce(ctx context.Context, client *kgo.Client, task *judge.Task) error {
	record, err := client.ProduceSync(ctx, kgo.StringRecord(judge.Value)).First()
	task.Add(record.Offset, record.Value)
	return err
}

func consume(ctx context.Context, client *kgo.Client, task *judge.Task) error {
	for !task.IsComplete() {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		fetches.EachRecord(func(record *kgo.Record) { task.Add(record.Offset, record.Value) })
	}
	return client.CommitUncommittedOffsets(ctx)
}

// hooks observes throttling, and counts the logins beyond one for each connection.
type hooks struct {
	task     *judge.Task
	relogins atomic.Int64
}

func (h *hooks) dial(ctx context.Context, network, host string) (net.Conn, error) {
	h.relogins.Add(-1)
	return (&tls.Dialer{Config: h.task.TLS()}).DialContext(ctx, network, host)
}

func (h *hooks) OnBrokerThrottle(kgo.BrokerMetadata, time.Duration, bool) {
	h.task.IsThrottled.Store(true)
}

func (h *hooks) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if key == saslHandshake {
		h.relogins.Add(1)
	}
}
