// Reads the next values of the topic "work" in a group: sarama-reader BOOTSTRAP GROUP COUNT [OUTPUT].
// It prints and commits them. With OUTPUT, it also copies each to that topic, and commits its offset
// in the same transaction.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/IBM/sarama"

	"tidelog/clients/judge"
)

type reader struct {
	left     int
	producer sarama.SyncProducer
	stop     context.CancelFunc
}

func main() {
	brokers, name := strings.Split(os.Args[1], ","), os.Args[2]
	count, err := strconv.Atoi(os.Args[3])
	judge.Must(err)
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Enable = false
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	ctx, stop := context.WithCancel(context.Background())
	handler := &reader{left: count, stop: stop}
	if len(os.Args) > 4 {
		config.Producer.Transaction.ID = name
		config.Producer.Idempotent = true
		config.Producer.RequiredAcks = sarama.WaitForAll
		config.Producer.Return.Successes = true
		config.Net.MaxOpenRequests = 1
		handler.producer, err = sarama.NewSyncProducer(brokers, config)
		judge.Must(err)
	}
	group, err := sarama.NewConsumerGroup(brokers, name, config)
	judge.Must(err)
	for ctx.Err() == nil {
		judge.Must(group.Consume(ctx, []string{"work"}, handler))
	}
	judge.Must(group.Close())
}

func (*reader) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*reader) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (r *reader) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println(string(message.Value))
		if r.producer == nil {
			session.MarkMessage(message, "")
			session.Commit()
		} else {
			judge.Must(r.producer.BeginTxn())
			output := &sarama.ProducerMessage{Topic: os.Args[4], Value: sarama.ByteEncoder(message.Value)}
			_, _, err := r.producer.SendMessage(output)
			judge.Must(err)
			judge.Must(r.producer.AddMessageToTxn(message, os.Args[2], nil))
			judge.Must(r.producer.CommitTxn())
		}
		if r.left--; r.left == 0 {
			r.stop()
			break
		}
	}
	return nil
}
