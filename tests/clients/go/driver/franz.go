// The driver's commands with franz-go.
package main

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var errAborted = errors.New("the session aborted instead")

type franzProducer struct {
	settings
	client *kgo.Client
	// franz-go sends offsets only when a session commits.
	session *kgo.GroupTransactSession
	offsets []kmsg.TxnOffsetCommitRequestTopic
}

func (p *franzProducer) open(s settings) (err error) {
	p.settings = s
	options := []kgo.Opt{
		kgo.SeedBrokers(s.address), kgo.ClientID(s.name), kgo.DisableClientMetrics(),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
	}
	if s.timeout != 0 {
		options = append(options, kgo.RequestTimeoutOverhead(s.timeout), kgo.ProduceRequestTimeout(s.timeout))
	}
	if s.backoff != 0 {
		options = append(options, kgo.RetryBackoffFn(func(int) time.Duration { return s.backoff }))
	}
	if !s.transactional {
		p.client, err = kgo.NewClient(options...)
		return err
	}
	options = append(options, kgo.TransactionalID(s.name), kgo.ConsumerGroup(s.name))
	if p.session, err = kgo.NewGroupTransactSession(options...); err == nil {
		p.client = p.session.Client()
	}
	return err
}

func (p *franzProducer) begin() error {
	p.offsets = nil
	return p.session.Begin()
}

func (p *franzProducer) send(topic string, partition int32, value string) {
	record := &kgo.Record{Topic: topic, Partition: partition, Value: []byte(value)}
	p.client.Produce(context.Background(), record, func(record *kgo.Record, err error) {
		p.onDelivery(value, record.Offset, err)
	})
}

func (p *franzProducer) sendOffsets(_, topic string, number int32) error {
	partitions := []kmsg.TxnOffsetCommitRequestTopicPartition{
		{Partition: 0, Offset: int64(number), LeaderEpoch: -1},
		{Partition: number, Offset: int64(number), LeaderEpoch: -1},
	}
	p.offsets = []kmsg.TxnOffsetCommitRequestTopic{{Topic: topic, Partitions: partitions}}
	return nil
}

func (p *franzProducer) commit() error {
	withOffsets := kgo.PreTxnCommitFnContext(context.Background(), func(request *kmsg.TxnOffsetCommitRequest) error {
		request.Topics = p.offsets
		return nil
	})
	committed, err := p.session.End(withOffsets, kgo.TryCommit)
	if err == nil && !committed {
		return errAborted
	}
	return err
}

func (p *franzProducer) abort() error {
	_, err := p.session.End(context.Background(), kgo.TryAbort)
	return err
}

func (p *franzProducer) classify(err error) string {
	if errors.Is(err, errAborted) {
		return "abortable"
	}
	return "fatal"
}

func (p *franzProducer) close() {
	if p.client != nil {
		p.client.Close()
	}
}
