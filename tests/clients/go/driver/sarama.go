// The driver's commands with sarama.
package main

import (
	"context"
	"errors"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
)

type saramaLibrary struct{}

func init() {
	parser(func(text string) sarama.KafkaVersion { return must(sarama.ParseKafkaVersion(text)) })
	parser(func(name string) []sarama.BalanceStrategy {
		strategies := map[string]func() sarama.BalanceStrategy{
			"roundrobin":         sarama.NewBalanceStrategyRoundRobin,
			"sticky":             sarama.NewBalanceStrategySticky,
			"cooperative-sticky": sarama.NewBalanceStrategyCooperativeSticky,
		}
		return []sarama.BalanceStrategy{strategies[name]()}
	})
}

func (saramaLibrary) settingNames() []string { return fieldPaths("", reflect.TypeFor[sarama.Config]()) }

func (saramaLibrary) open(role string, s settings) (client, error) {
	config := sarama.NewConfig()
	config.ClientID = s.name
	config.Consumer.Return.Errors = true
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	if role == "producer" && s.argument != "plain" {
		config.Net.MaxOpenRequests = 1
		config.Producer.Idempotent = true
		config.Producer.RequiredAcks = sarama.WaitForAll
	}
	if s.argument == "transactional" {
		config.Producer.Transaction.ID = s.name
	}
	s.apply("", config)
	if err := config.Validate(); err != nil {
		return nil, invalid(err)
	}
	// The constructors that take addresses leave their connections open if they fail.
	connections, err := sarama.NewClient(s.addresses, config)
	if err != nil {
		return nil, err
	}
	var opened client
	switch role {
	case "producer":
		opened, err = openSaramaProducer(s, connections)
	case "consumer":
		opened, err = openSaramaConsumer(s, connections)
	default:
		var admin sarama.ClusterAdmin
		admin, err = sarama.NewClusterAdminFromClient(connections)
		opened = saramaAdmin{admin}
	}
	if err != nil {
		connections.Close()
	}
	return opened, err
}

type saramaProducer struct {
	connections sarama.Client
	client      sarama.AsyncProducer
	closing     sync.Once
	reporting   sync.WaitGroup
}

func openSaramaProducer(s settings, connections sarama.Client) (client, error) {
	client, err := sarama.NewAsyncProducerFromClient(connections)
	if err != nil {
		return nil, err
	}
	p := &saramaProducer{connections: connections, client: client}
	p.reporting.Go(func() {
		for message := range client.Successes() {
			s.delivered(message.Metadata.([]byte), message.Offset, nil)
		}
	})
	p.reporting.Go(func() {
		for failure := range client.Errors() {
			value, _ := failure.Msg.Metadata.([]byte) // sarama also reports its own control messages
			s.delivered(value, -1, failure.Err)
		}
	})
	return p, nil
}

func (p *saramaProducer) execute(words []string) (err error) {
	switch words[0] {
	case "begin":
		err = p.client.BeginTxn()
	case "send":
		p.send(parseRecord(words))
	case "flush": // sarama has none, so an application waits for the reports
	case "offsets":
		number := integer(words[3])
		offsets := []*sarama.PartitionOffsetMetadata{{Offset: int64(number)}, {Partition: number, Offset: int64(number)}}
		err = p.client.AddOffsetsToTxn(map[string][]*sarama.PartitionOffsetMetadata{words[2]: offsets}, words[1])
	case "commit":
		err = p.client.CommitTxn()
	case "abort":
		err = p.client.AbortTxn()
	case "close":
		p.closing.Do(p.client.AsyncClose)
		p.reporting.Wait()
	default:
		return unknown(words)
	}
	switch status := p.client.TxnStatus(); {
	case err == nil || status&sarama.ProducerTxnFlagFatalError != 0:
		return err
	case status&sarama.ProducerTxnFlagAbortableError != 0:
		return classified{"abortable", err}
	}
	return classified{"retriable", err}
}

func (p *saramaProducer) send(sent record) {
	message := &sarama.ProducerMessage{
		Topic: sent.topic, Partition: sent.partition, Value: sarama.ByteEncoder(sent.value), Timestamp: sent.timestamp, Metadata: sent.value,
	}
	if sent.key != nil {
		message.Key = sarama.ByteEncoder(sent.key)
	}
	p.client.Input() <- message
}

func (p *saramaProducer) abandon() {
	p.closing.Do(p.client.AsyncClose)
	p.connections.Close()
}

type saramaConsumer struct {
	reporter
	connections sarama.Client
	group       sarama.ConsumerGroup
	session     atomic.Pointer[sarama.ConsumerGroupSession]
	cancel      context.CancelFunc
	consuming   sync.WaitGroup
}

func openSaramaConsumer(s settings, connections sarama.Client) (client, error) {
	group, err := sarama.NewConsumerGroupFromClient(s.argument, connections)
	if err != nil {
		return nil, invalid(err)
	}
	go func() {
		for err := range group.Errors() {
			s.problem(err)
		}
	}()
	return &saramaConsumer{reporter: s.reporter, connections: connections, group: group, cancel: func() {}}, nil
}

func (c *saramaConsumer) execute(words []string) error {
	switch words[0] {
	case "subscribe":
		var running context.Context
		running, c.cancel = context.WithCancel(background)
		c.consuming.Go(func() { c.consume(running, words[1]) })
	case "pause":
		c.group.PauseAll()
	case "resume":
		c.group.ResumeAll()
	case "commit":
		session := c.session.Load()
		if session == nil {
			return errors.New("the consumer has not joined")
		}
		(*session).Commit()
	case "close":
		c.abandon()
	default:
		return unknown(words)
	}
	return nil
}

func (c *saramaConsumer) consume(running context.Context, topic string) {
	for running.Err() == nil {
		if err := c.group.Consume(running, []string{topic}, c); err != nil && running.Err() == nil {
			c.problem(err)
			time.Sleep(backoff)
		}
	}
}

func (c *saramaConsumer) Setup(session sarama.ConsumerGroupSession) error {
	c.session.Store(&session)
	return nil
}

func (c *saramaConsumer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (c *saramaConsumer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		session.MarkMessage(message, "")
		c.consumed(message.Topic, message.Partition, message.Offset, message.Value)
	}
	return nil
}

func (c *saramaConsumer) abandon() {
	c.cancel()
	c.consuming.Wait()
	c.group.Close()
	c.connections.Close()
}

type saramaAdmin struct{ client sarama.ClusterAdmin }

func (a saramaAdmin) execute(words []string) (err error) {
	switch words[0] {
	case "create":
		return a.client.CreateTopic(words[1], &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1}, false)
	case "describe":
		if _, err = a.client.DescribeTopics(words[1:2]); err == nil {
			_, err = a.client.ListConsumerGroupOffsets(words[2], nil)
		}
		return err
	case "delete":
		return a.client.DeleteTopic(words[1])
	case "close":
		return a.client.Close()
	}
	return unknown(words)
}

func (a saramaAdmin) abandon() { a.client.Close() }
