// Commits, aborts and is fenced with sarama. transactions.rs has the expected output.
package main

import (
	"fmt"
	"os"

	"github.com/IBM/sarama"

	"tidelog/clients/judge"
)

const topic = "outcomes"

func main() {
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.Producer.Transaction.ID = "outcomes"
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	config.Net.MaxOpenRequests = 1
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Return.Errors = true

	first, err := sarama.NewSyncProducer(os.Args[1:], config)
	judge.Must(err)
	begin(first, "committed", 1)
	judge.Must(first.CommitTxn())
	begin(first, "aborted", 2)
	judge.Must(first.AbortTxn())
	begin(first, "fenced", 3)
	second, err := sarama.NewSyncProducer(os.Args[1:], config)
	judge.Must(err)
	fmt.Println("fenced:", first.CommitTxn())
	begin(second, "successor", 0)
	judge.Must(second.CommitTxn())

	consumer, err := sarama.NewConsumer(os.Args[1:], config)
	judge.Must(err)
	partition, err := consumer.ConsumePartition(topic, 0, sarama.OffsetOldest)
	judge.Must(err)
	for range 2 {
		select {
		case message := <-partition.Messages():
			fmt.Println("read:", string(message.Value))
		case err := <-partition.Errors():
			judge.Must(err)
		}
	}
}

// begin starts a transaction with one record and, unless it is 0, an offset.
func begin(producer sarama.SyncProducer, value string, offset int64) {
	judge.Must(producer.BeginTxn())
	message := &sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder(value)}
	_, _, err := producer.SendMessage(message)
	judge.Must(err)
	if offset != 0 {
		offsets := map[string][]*sarama.PartitionOffsetMetadata{topic: {{Offset: offset}}}
		judge.Must(producer.AddOffsetsToTxn(offsets, "outcomes"))
	}
}
