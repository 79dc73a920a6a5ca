package main

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

type franzProducer struct {
	client          *kgo.Client
	transactionalID string
}

type franzConsumer struct {
	client *kgo.Client
	polled []*kgo.Record
}

func franzOptions(brokers []string, more ...kgo.Opt) []kgo.Opt {
	return append(more, kgo.SeedBrokers(brokers...), kgo.MetadataMaxAge(metadataMaxAge),
		kgo.MetadataMinAge(500*time.Millisecond))
}

func newFranzProducer(brokers []string, transactionalID string) (producer, error) {
	options := franzOptions(brokers, kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.StopProducerOnDataLossDetected())
	if transactionalID != none {
		options = append(options, kgo.TransactionalID(transactionalID),
			kgo.TransactionTimeout(callTimeout))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		return nil, err
	}
	return &franzProducer{client, transactionalID}, nil
}

func (p *franzProducer) begin() error { return p.client.BeginTransaction() }

func (p *franzProducer) send(topic string, records []record) (offsets []int64, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	var sent []*kgo.Record
	for _, r := range records {
		sent = append(sent, &kgo.Record{Topic: topic, Partition: r.partition, Key: r.key, Value: r.value})
	}
	err = p.client.ProduceSync(ctx, sent...).FirstErr()
	for _, r := range sent {
		offsets = append(offsets, r.Offset)
	}
	return offsets, err
}

// sendOffset uses the requests, because franz-go has a call only for a member of the group.
func (p *franzProducer) sendOffset(group, topic string, partition int32, offset int64) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	id, epoch, err := p.client.ProducerID(ctx)
	if err != nil {
		return err
	}
	add := kmsg.NewPtrAddOffsetsToTxnRequest()
	add.TransactionalID, add.ProducerID, add.ProducerEpoch = p.transactionalID, id, epoch
	add.Group = group
	added, err := add.RequestWith(ctx, p.client)
	if err != nil {
		return err
	}
	if err := kerr.ErrorForCode(added.ErrorCode); err != nil {
		return err
	}
	// From version 6 on, the request has only the topic's id.
	describe := kmsg.NewPtrMetadataRequest()
	describe.Topics = []kmsg.MetadataRequestTopic{{Topic: &topic}}
	described, err := describe.RequestWith(ctx, p.client)
	if err != nil {
		return err
	}
	entry := kmsg.NewTxnOffsetCommitRequestTopicPartition()
	entry.Partition, entry.Offset = partition, offset
	commit := kmsg.NewPtrTxnOffsetCommitRequest()
	commit.TransactionalID, commit.ProducerID, commit.ProducerEpoch = p.transactionalID, id, epoch
	commit.Group = group
	commit.Topics = []kmsg.TxnOffsetCommitRequestTopic{{
		Topic: topic, TopicID: described.Topics[0].TopicID,
		Partitions: []kmsg.TxnOffsetCommitRequestTopicPartition{entry}}}
	committed, err := commit.RequestWith(ctx, p.client)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(committed.Topics[0].Partitions[0].ErrorCode)
}

func (p *franzProducer) end(commits bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return p.client.EndTransaction(ctx, kgo.TransactionEndTry(commits))
}

func (p *franzProducer) close() { p.client.Close() }

func newFranzConsumer(brokers []string, group, topic string) (consumer, error) {
	client, err := kgo.NewClient(franzOptions(brokers, kgo.ConsumerGroup(group),
		kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()), kgo.FetchMaxWait(pollTimeout),
		kgo.SessionTimeout(sessionTimeout), kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll())...)
	if err != nil {
		return nil, err
	}
	return &franzConsumer{client: client}, nil
}

func (c *franzConsumer) poll() (records []record, err error) {
	c.client.AllowRebalance()
	ctx, cancel := context.WithTimeout(context.Background(), pollTimeout)
	defer cancel()
	fetches := c.client.PollFetches(ctx)
	for _, failure := range fetches.Errors() {
		// franz-go pairs the offset after a marker with the leader epoch of the record before it, and
		// so reports a loss if the marker began an epoch. It continues, and the ledger sees a real loss.
		var loss *kgo.ErrDataLoss
		if !errors.Is(failure.Err, context.DeadlineExceeded) && !errors.As(failure.Err, &loss) {
			return nil, failure.Err
		}
	}
	c.polled = fetches.Records()
	for _, r := range c.polled {
		records = append(records, record{r.Partition, r.Offset, r.Key, r.Value})
	}
	return records, nil
}

func (c *franzConsumer) commit() error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return c.client.CommitRecords(ctx, c.polled...)
}

func (c *franzConsumer) close() { c.client.CloseAllowingRebalance() }
