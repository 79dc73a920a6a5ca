// Members that print the new values in the topic "work" until their input ends. They never get past
// the value "poison".
//
// usage: latest BOOTSTRAP franz[-static]|sarama[-cooperative]|kafka-go consumer|classic GROUP MEMBERS
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

const backoff, commitInterval, metadataAge = 200 * time.Millisecond, 500 * time.Millisecond, 5 * time.Second

func main() {
	consume := withFranz
	if strings.HasPrefix(os.Args[2], "sarama") {
		consume = withSarama
	} else if os.Args[2] == "kafka-go" {
		consume = withKafkaGo
	}
	running, stop := context.WithCancel(context.Background())
	var members sync.WaitGroup
	for range must(strconv.Atoi(os.Args[5])) {
		members.Go(func() { consume(running, strings.Split(os.Args[1], ","), os.Args[4]) })
	}
	io.Copy(io.Discard, os.Stdin)
	stop()
	members.Wait()
}

func withFranz(running context.Context, brokers []string, group string) {
	options := []kgo.Opt{
		kgo.SeedBrokers(brokers...), kgo.ConsumeTopics("work"), kgo.ConsumerGroup(group),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()), kgo.MetadataMaxAge(metadataAge),
		kgo.AutoCommitMarks(), kgo.AutoCommitInterval(commitInterval), kgo.BlockRebalanceOnPoll(),
	}
	if os.Args[3] == "consumer" {
		options = append(options, kgo.ServerSideBalancer())
	}
	if strings.Contains(os.Args[2], "-static") {
		options = append(options, kgo.InstanceID("only"))
	}
	client := must(kgo.NewClient(options...))
	defer client.Close()
	for running.Err() == nil {
		client.PollFetches(running).EachPartition(func(fetched kgo.FetchTopicPartition) {
			for _, record := range fetched.Records {
				if !process(record.Value) {
					client.CommitMarkedOffsets(running)
					again := kgo.EpochOffset{Epoch: record.LeaderEpoch, Offset: record.Offset}
					client.SetOffsets(map[string]map[int32]kgo.EpochOffset{"work": {record.Partition: again}})
					time.Sleep(backoff)
					return
				}
				client.MarkCommitRecords(record)
			}
		})
		client.AllowRebalance()
	}
}

func withSarama(running context.Context, brokers []string, group string) {
	config := sarama.NewConfig()
	config.Metadata.RefreshFrequency = metadataAge
	if strings.Contains(os.Args[2], "-cooperative") {
		config.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{sarama.NewBalanceStrategyCooperativeSticky()}
	}
	member := must(sarama.NewConsumerGroup(brokers, group, config))
	defer member.Close()
	for running.Err() == nil {
		if err := member.Consume(running, []string{"work"}, handler{}); err != nil {
			log.Print(err)
			time.Sleep(backoff)
		}
	}
}

// It can't return to a record, so it stops at the poison.
func withKafkaGo(running context.Context, brokers []string, group string) {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: brokers, GroupID: group, Topic: "work", StartOffset: kafka.LastOffset, MaxWait: backoff,
		WatchPartitionChanges: true, PartitionWatchInterval: metadataAge,
	})
	defer reader.Close()
	for {
		message, err := reader.FetchMessage(running)
		if err != nil || !process(message.Value) {
			return
		}
		if err := reader.CommitMessages(running, message); err != nil {
			log.Print(err)
		}
	}
}

type handler struct{}

func (handler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (handler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		if !process(message.Value) {
			<-session.Context().Done()
			break
		}
		session.MarkMessage(message, "")
	}
	return nil
}

func process(value []byte) bool {
	fmt.Println(string(value))
	return string(value) != "poison"
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
