// The driver's commands with kafka-go, which has no idempotent producer.
package main

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl"
	"github.com/segmentio/kafka-go/sasl/plain"
)

type kafkaGoLibrary struct{}

func init() {
	parser(func(user string) sasl.Mechanism { return plain.Mechanism{Username: user, Password: user} })
	choice(map[string][]kafka.GroupBalancer{
		"roundrobin": {kafka.RoundRobinGroupBalancer{}}, "rack": {kafka.RackAffinityGroupBalancer{Rack: "zone1"}},
	})
}

func (kafkaGoLibrary) settingNames() []string {
	return slices.Concat(
		fieldPaths("Writer.", reflect.TypeFor[kafka.Writer]()), fieldPaths("Transport.", reflect.TypeFor[kafka.Transport]()),
		fieldPaths("Reader.", reflect.TypeFor[kafka.ReaderConfig]()), fieldPaths("Dialer.", reflect.TypeFor[kafka.Dialer]()),
	)
}

func (kafkaGoLibrary) open(role string, s settings) (client, error) {
	if role == "producer" {
		return openKafkaGoWriter(s), nil
	}
	dialer := *kafka.DefaultDialer
	dialer.ClientID = s.name
	s.apply("Dialer.", &dialer)
	if role == "consumer" {
		config := kafka.ReaderConfig{Brokers: s.addresses, Dialer: &dialer, GroupID: s.argument, Topic: s.name}
		s.apply("Reader.", &config)
		return &kafkaGoReader{reporter: s.reporter, config: config, cancel: func() {}}, invalid(config.Validate())
	}
	connection, err := dialer.Dial("tcp", s.addresses[0])
	return kafkaGoAdmin{connection}, err
}

type kafkaGoWriter struct {
	writer    *kafka.Writer
	transport *kafka.Transport
}

func openKafkaGoWriter(s settings) client {
	transport := &kafka.Transport{ClientID: s.name}
	s.apply("Transport.", transport)
	writer := &kafka.Writer{
		Addr: kafka.TCP(s.addresses...), Transport: transport, Async: true,
		Balancer: kafka.BalancerFunc(func(message kafka.Message, _ ...int) int { return message.WriterData.(int) }),
	}
	writer.Completion = func(messages []kafka.Message, err error) {
		for _, message := range messages {
			s.delivered(message.Value, message.Offset, err)
		}
	}
	s.apply("Writer.", writer)
	return kafkaGoWriter{writer, transport}
}

func (w kafkaGoWriter) execute(words []string) error {
	switch words[0] {
	case "send":
		sent := parseRecord(words)
		message := kafka.Message{Topic: sent.topic, Key: sent.key, Value: sent.value, Time: sent.timestamp, WriterData: int(sent.partition)}
		if err := w.writer.WriteMessages(background, message); err != nil {
			return classified{"error", err}
		}
		return nil
	case "flush": // kafka-go has none, so an application waits for the reports
		return nil
	case "close":
		return w.writer.Close()
	}
	return unknown(words)
}

func (w kafkaGoWriter) abandon() {
	w.writer.Close()
	w.transport.CloseIdleConnections()
}

type kafkaGoReader struct {
	reporter
	config  kafka.ReaderConfig
	readers []*kafka.Reader
	cancel  context.CancelFunc
	reading sync.WaitGroup
}

func (r *kafkaGoReader) execute(words []string) error {
	switch words[0] {
	case "subscribe":
		r.config.Topic = words[1]
		r.start(1)
	case "assign":
		r.config.Topic, r.config.GroupID = words[1], ""
		r.start(int(integer(words[2])))
	case "close":
		r.abandon()
	default:
		return unknown(words)
	}
	return nil
}

// start runs one reader for a group, or one for each partition.
func (r *kafkaGoReader) start(count int) {
	var running context.Context
	running, r.cancel = context.WithCancel(background)
	for r.config.Partition = range count {
		reader := kafka.NewReader(r.config)
		r.readers = append(r.readers, reader)
		r.reading.Go(func() { r.read(running, reader) })
	}
}

func (r *kafkaGoReader) read(running context.Context, reader *kafka.Reader) {
	for running.Err() == nil {
		message, err := reader.FetchMessage(running)
		if err == nil {
			r.consumed(message.Topic, int32(message.Partition), message.Offset, message.Value)
			if reader.Config().GroupID != "" {
				err = reader.CommitMessages(running, message)
			}
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			r.problem(err)
			time.Sleep(backoff)
		}
	}
}

func (r *kafkaGoReader) abandon() {
	r.cancel()
	r.reading.Wait()
	var closing sync.WaitGroup
	for _, reader := range r.readers {
		closing.Go(func() { reader.Close() })
	}
	closing.Wait()
}

type kafkaGoAdmin struct{ connection *kafka.Conn }

func (a kafkaGoAdmin) execute(words []string) error {
	switch words[0] {
	case "create":
		return a.connection.CreateTopics(kafka.TopicConfig{Topic: words[1], NumPartitions: 1, ReplicationFactor: 1})
	case "describe":
		_, err := a.connection.ReadPartitions(words[1])
		return err
	case "delete":
		return a.connection.DeleteTopics(words[1])
	case "close":
		return a.connection.Close()
	}
	return unknown(words)
}

func (a kafkaGoAdmin) abandon() { a.connection.Close() }
