// A client of franz-go or sarama with a steady load. scripts/python/compare/silence.py runs it.
package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"

	"tidelog/clients/judge"
)

const partitions = 6

func main() {
	library, isConsumer, topic := os.Args[1], os.Args[2] == "consumer", os.Args[4]
	brokers, isShort := strings.Split(os.Args[3], ","), slices.Contains(os.Args, "short")
	if library == "franz-go" {
		runFranz(isConsumer, brokers, topic, isShort)
	} else {
		runSarama(isConsumer, brokers, topic, isShort)
	}
}

func produce(send func(partition int32, value string)) {
	for number := 0; ; number++ {
		for partition := range int32(partitions) {
			send(partition, strconv.Itoa(number))
		}
		time.Sleep(200 * time.Millisecond)
	}
}

func runFranz(isConsumer bool, brokers []string, topic string, isShort bool) {
	options := []kgo.Opt{kgo.SeedBrokers(brokers...), kgo.RecordPartitioner(kgo.ManualPartitioner())}
	if isShort {
		timeout, pause := 1500*time.Millisecond, 500*time.Millisecond
		options = append(options, kgo.RequestTimeoutOverhead(timeout), kgo.ProduceRequestTimeout(timeout),
			kgo.DialTimeout(timeout), kgo.FetchMaxWait(pause), kgo.MetadataMinAge(pause))
	}
	if isConsumer {
		options = append(options, kgo.ConsumerGroup("franz-go"), kgo.ConsumeTopics(topic))
	}
	client, err := kgo.NewClient(options...)
	judge.Must(err)
	for isConsumer {
		for _, record := range client.PollFetches(context.Background()).Records() {
			fmt.Println(record.Partition, record.Offset)
		}
	}
	produce(func(partition int32, value string) {
		record := &kgo.Record{Topic: topic, Partition: partition, Key: []byte("k"), Value: []byte(value)}
		client.Produce(context.Background(), record, func(_ *kgo.Record, err error) {
			if err == nil {
				fmt.Println(partition, value)
			}
		})
	})
}

func runSarama(isConsumer bool, brokers []string, topic string, isShort bool) {
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.RequiredAcks = sarama.WaitForAll // the default may lose acknowledged records
	config.Producer.Return.Successes, config.Producer.Return.Errors = true, false
	if isShort {
		config.Net.ReadTimeout, config.Net.DialTimeout = 3*time.Second, 3*time.Second
	}
	if isConsumer {
		group, err := sarama.NewConsumerGroup(brokers, "sarama", config)
		judge.Must(err)
		for {
			fmt.Fprintln(os.Stderr, group.Consume(context.Background(), []string{topic}, printer{}))
		}
	}
	producer, err := sarama.NewAsyncProducer(brokers, config)
	judge.Must(err)
	go func() {
		for sent := range producer.Successes() {
			fmt.Println(sent.Partition, sent.Value)
		}
	}()
	produce(func(partition int32, value string) {
		producer.Input() <- &sarama.ProducerMessage{
			Topic: topic, Partition: partition, Key: sarama.StringEncoder("k"), Value: sarama.StringEncoder(value),
		}
	})
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println(message.Partition, message.Offset)
		session.MarkMessage(message, "")
	}
	return nil
}
