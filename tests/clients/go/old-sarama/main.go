// What a service does that was built with a sarama of before 1.45.1, under its old name: it leaves
// the greatest timestamp out of every batch's header.
package main

import (
	"errors"
	"os"
	"time"

	"github.com/Shopify/sarama"

	"tidelog/clients/judge"
)

const topic = "old-sarama"

func main() {
	client, err := sarama.NewClient(os.Args[1:], config())
	judge.Must(err)
	admin, err := sarama.NewClusterAdminFromClient(client)
	judge.Must(err)
	twoHours := "7200000"
	detail := sarama.TopicDetail{
		NumPartitions: 1, ReplicationFactor: 1,
		ConfigEntries: map[string]*string{"message.timestamp.before.max.ms": &twoHours},
	}
	judge.Must(admin.CreateTopic(topic, &detail, false))
	written := int64(0)
	for _, codec := range []sarama.CompressionCodec{
		sarama.CompressionNone, sarama.CompressionGZIP, sarama.CompressionSnappy,
		sarama.CompressionLZ4, sarama.CompressionZSTD,
	} {
		written = produces(client, codec, written)
	}
	findsEveryRecordByItsTime(client, written)
	judge.Must(admin.Close()) // and the client with it
	judge.Done()
}

func config() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V2_1_0_0
	config.Producer.Return.Successes = true // which a SyncProducer wants
	config.Producer.Flush.Messages = 20     // records in a batch, or fewer after a while
	config.Producer.Flush.Frequency = 20 * time.Millisecond
	return config
}

// Writes records of the last hour, and none that is older than the topic allows.
func produces(client sarama.Client, codec sarama.CompressionCodec, from int64) int64 {
	config := config()
	config.Producer.Compression = codec
	brokers := []string{client.Brokers()[0].Addr()}
	producer, err := sarama.NewSyncProducer(brokers, config)
	judge.Must(err)
	messages := make([]*sarama.ProducerMessage, judge.Burst)
	for i := range messages {
		messages[i] = message(from + int64(i))
	}
	judge.Must(producer.SendMessages(messages))
	tooOld := []*sarama.ProducerMessage{message(-2 * 3600)}
	var refused sarama.ProducerErrors
	judge.Check(errors.As(producer.SendMessages(tooOld), &refused), "expected an error")
	judge.Check(errors.Is(refused[0].Err, sarama.ErrInvalidTimestamp), "saw %v", refused[0].Err)
	judge.Must(producer.Close())
	return from + judge.Burst
}

func message(number int64) *sarama.ProducerMessage {
	value := sarama.ByteEncoder(judge.Written(0, max(number, 0)).Value)
	return &sarama.ProducerMessage{Topic: topic, Value: value, Timestamp: judge.At(number)}
}

func findsEveryRecordByItsTime(client sarama.Client, written int64) {
	for number := range written {
		found, err := client.GetOffset(topic, 0, judge.At(number).UnixMilli()-500)
		judge.Must(err)
		judge.Equal("offset by timestamp", number, found)
	}
	found, err := client.GetOffset(topic, 0, judge.At(written).UnixMilli())
	judge.Must(err)
	judge.Equal("offset after the last timestamp", sarama.OffsetNewest, found)
}
