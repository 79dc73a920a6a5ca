// The driver's commands with franz-go.
package main

import (
	"context"
	"errors"
	"sync"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var background = context.Background()

type franzLibrary struct{}

func (franzLibrary) open(role string, s settings) (client, error) {
	switch role {
	case "producer":
		return openFranzProducer(s)
	case "consumer":
		// The library takes the topics with the options, so this only checks the settings.
		err := kgo.ValidateOpts(append(s.franzOptions(), kgo.ConsumerGroup(s.argument), kgo.ConsumeTopics(s.name))...)
		return &franzConsumer{settings: s}, invalid(err)
	}
	connections, err := kgo.NewClient(s.franzOptions()...)
	return franzAdmin{kadm.NewClient(connections)}, invalid(err)
}

func invalid(err error) error {
	if err != nil {
		return classified{"invalid", err}
	}
	return nil
}

type franzProducer struct {
	reporter
	client *kgo.Client
	// franz-go sends offsets only when a session commits.
	session *kgo.GroupTransactSession
	offsets []kmsg.TxnOffsetCommitRequestTopic
}

func openFranzProducer(s settings) (p *franzProducer, err error) {
	p = &franzProducer{reporter: s.reporter}
	options := append(s.franzOptions(), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	if s.argument == "plain" {
		options = append(options, kgo.DisableIdempotentWrite())
	}
	if s.argument != "transactional" {
		p.client, err = kgo.NewClient(options...)
		return p, invalid(err)
	}
	options = append(options, kgo.TransactionalID(s.name), kgo.ConsumerGroup(s.name))
	if p.session, err = kgo.NewGroupTransactSession(options...); err == nil {
		p.client = p.session.Client()
	}
	return p, invalid(err)
}

func (p *franzProducer) execute(words []string) error {
	switch words[0] {
	case "begin":
		p.offsets = nil
		return p.session.Begin()
	case "send":
		sent := parseRecord(words)
		record := &kgo.Record{Topic: sent.topic, Partition: sent.partition, Key: sent.key, Value: sent.value, Timestamp: sent.timestamp}
		p.client.Produce(background, record, func(record *kgo.Record, err error) { p.delivered(sent.value, record.Offset, err) })
		return nil
	case "flush":
		return p.client.Flush(background)
	case "purge":
		return p.client.AbortBufferedRecords(background)
	case "offsets":
		number := integer(words[3])
		partitions := []kmsg.TxnOffsetCommitRequestTopicPartition{
			{Partition: 0, Offset: int64(number), LeaderEpoch: -1},
			{Partition: number, Offset: int64(number), LeaderEpoch: -1},
		}
		p.offsets = []kmsg.TxnOffsetCommitRequestTopic{{Topic: words[2], Partitions: partitions}}
		return nil
	case "commit":
		return p.commit()
	case "abort":
		_, err := p.session.End(background, kgo.TryAbort)
		return err
	case "close":
		defer p.client.Close()
		return p.client.Flush(background)
	}
	return unknown(words)
}

func (p *franzProducer) commit() error {
	withOffsets := kgo.PreTxnCommitFnContext(background, func(request *kmsg.TxnOffsetCommitRequest) error {
		request.Topics = p.offsets
		return nil
	})
	committed, err := p.session.End(withOffsets, kgo.TryCommit)
	if err == nil && !committed {
		return classified{"abortable", errors.New("the session aborted instead")}
	}
	return err
}

func (p *franzProducer) abandon() { p.client.Close() }

type franzConsumer struct {
	settings
	client *kgo.Client
	// The topics and partitions that it has read from.
	partitions sync.Map
}

type topicPartition struct {
	topic     string
	partition int32
}

func (c *franzConsumer) execute(words []string) error {
	switch words[0] {
	case "subscribe":
		return c.start(kgo.ConsumerGroup(c.argument), kgo.ConsumeTopics(words[1]))
	case "match":
		return c.start(kgo.ConsumerGroup(c.argument), kgo.ConsumeTopics(words[1]), kgo.ConsumeRegex())
	case "pause":
		c.client.PauseFetchTopics(c.client.GetConsumeTopics()...)
		return nil
	case "resume":
		c.client.ResumeFetchTopics(c.client.PauseFetchTopics()...)
		return nil
	case "commit":
		return c.client.CommitUncommittedOffsets(background)
	case "seek":
		return c.seek(words[1], int64(integer(words[2])))
	case "close":
		c.abandon()
		return nil
	}
	return unknown(words)
}

func (c *franzConsumer) start(more ...kgo.Opt) (err error) {
	if c.client, err = kgo.NewClient(append(c.franzOptions(), more...)...); err == nil {
		go c.poll()
	}
	return err
}

func (c *franzConsumer) poll() {
	for {
		fetches := c.client.PollFetches(background)
		if fetches.IsClientClosed() {
			return
		}
		fetches.EachError(func(topic string, _ int32, err error) {
			c.problem(err)
			if errors.Is(err, kerr.UnknownTopicID) { // the library's remedy for a recreated topic
				c.client.PurgeTopicsFromConsuming(topic)
				c.client.AddConsumeTopics(topic)
			}
		})
		fetches.EachRecord(func(record *kgo.Record) {
			c.partitions.Store(topicPartition{record.Topic, record.Partition}, true)
			c.consumed(record.Topic, record.Partition, record.Offset, record.Value)
		})
	}
}

func (c *franzConsumer) seek(unit string, number int64) (err error) {
	var found kadm.ListedOffsets
	if unit == "time" {
		if found, err = kadm.NewClient(c.client).ListOffsetsAfterMilli(background, number, c.client.GetConsumeTopics()...); err != nil {
			return err
		}
	}
	for key := range c.partitions.Range {
		topic, partition, offset := key.(topicPartition).topic, key.(topicPartition).partition, number
		if listed, isListed := found.Lookup(topic, partition); isListed {
			offset = listed.Offset
		}
		c.client.SetOffsets(map[string]map[int32]kgo.EpochOffset{topic: {partition: {Epoch: -1, Offset: offset}}})
	}
	return found.Error()
}

func (c *franzConsumer) abandon() {
	if c.client != nil {
		c.client.Close()
	}
}

type franzAdmin struct{ client *kadm.Client }

func (a franzAdmin) execute(words []string) (err error) {
	switch words[0] {
	case "create":
		_, err = a.client.CreateTopic(background, 1, 1, nil, words[1])
	case "describe":
		if _, err = a.client.DescribeTopicConfigs(background, words[1]); err == nil {
			_, err = a.client.FetchOffsets(background, words[2])
		}
	case "delete":
		_, err = a.client.DeleteTopic(background, words[1])
	case "close":
		a.client.Close()
	default:
		return unknown(words)
	}
	return err
}

func (a franzAdmin) abandon() { a.client.Close() }
