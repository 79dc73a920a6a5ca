package main

import (
	"context"
	"errors"
	"time"

	"github.com/IBM/sarama"
)

type saramaProducer struct{ client sarama.SyncProducer }

// saramaConsumer handles the sessions of its group, and passes their messages to poll.
type saramaConsumer struct {
	client     sarama.Client
	group      sarama.ConsumerGroup
	groupID    string
	cancel     context.CancelFunc
	deliveries chan delivery
	failure    chan error
	polled     delivery
}

// delivery has consecutive messages of one partition.
type delivery struct {
	session  sarama.ConsumerGroupSession
	messages []*sarama.ConsumerMessage
}

func saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.Metadata.RefreshFrequency = metadataMaxAge
	return config
}

func newSaramaProducer(brokers []string, transactionalID string) (producer, error) {
	config := saramaConfig()
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Compression = sarama.CompressionGZIP
	config.Producer.Retry.Max, config.Producer.Retry.Backoff = 20, 500*time.Millisecond
	if transactionalID != none {
		config.Producer.Transaction.ID = transactionalID
		config.Producer.Transaction.Timeout = callTimeout
	}
	client, err := sarama.NewSyncProducer(brokers, config)
	if err != nil {
		return nil, err
	}
	return saramaProducer{client}, nil
}

func (p saramaProducer) begin() error { return p.client.BeginTxn() }

// send sends one record at a time. sarama may regroup the records of a batch that it retries, and
// no broker could recognize that retry.
func (p saramaProducer) send(topic string, records []record) (offsets []int64, err error) {
	for _, r := range records {
		message := &sarama.ProducerMessage{Topic: topic, Partition: r.partition,
			Key: sarama.ByteEncoder(r.key)}
		if r.value != nil {
			message.Value = sarama.ByteEncoder(r.value)
		}
		_, offset, err := p.client.SendMessage(message)
		if err != nil {
			return nil, err
		}
		offsets = append(offsets, offset)
	}
	return offsets, nil
}

func (p saramaProducer) sendOffset(group, topic string, partition int32, offset int64) error {
	return p.client.AddOffsetsToTxn(map[string][]*sarama.PartitionOffsetMetadata{
		topic: {{Partition: partition, Offset: offset}}}, group)
}

func (p saramaProducer) end(commits bool) error {
	if commits {
		return p.client.CommitTxn()
	}
	return p.client.AbortTxn()
}

func (p saramaProducer) close() { _ = p.client.Close() }

func newSaramaConsumer(brokers []string, groupID, topic string) (consumer, error) {
	config := saramaConfig()
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Enable = false
	config.Consumer.Group.Session.Timeout = sessionTimeout
	client, err := sarama.NewClient(brokers, config)
	if err != nil {
		return nil, err
	}
	group, err := sarama.NewConsumerGroupFromClient(groupID, client)
	if err != nil {
		return nil, errors.Join(err, client.Close())
	}
	ctx, cancel := context.WithCancel(context.Background())
	c := &saramaConsumer{client: client, group: group, groupID: groupID, cancel: cancel,
		deliveries: make(chan delivery), failure: make(chan error, 1)}
	go func() {
		var err error
		for err == nil && ctx.Err() == nil {
			err = group.Consume(ctx, []string{topic}, c)
		}
		c.failure <- err
	}()
	return c, nil
}

func (c *saramaConsumer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (c *saramaConsumer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (c *saramaConsumer) ConsumeClaim(session sarama.ConsumerGroupSession,
	claim sarama.ConsumerGroupClaim) error {
	for first := range claim.Messages() {
		messages := []*sarama.ConsumerMessage{first}
		for len(claim.Messages()) > 0 {
			messages = append(messages, <-claim.Messages())
		}
		select {
		case c.deliveries <- delivery{session, messages}:
		case <-session.Context().Done():
			return nil
		}
	}
	return nil
}

func (c *saramaConsumer) poll() (records []record, err error) {
	select {
	case c.polled = <-c.deliveries:
		for _, m := range c.polled.messages {
			records = append(records, record{m.Partition, m.Offset, m.Key, m.Value})
		}
	case err = <-c.failure:
	case <-time.After(pollTimeout):
	}
	return records, err
}

// commit uses the request, because the session's Commit doesn't return the outcome.
func (c *saramaConsumer) commit() error {
	last := c.polled.messages[len(c.polled.messages)-1]
	request := &sarama.OffsetCommitRequest{Version: 7, ConsumerGroup: c.groupID,
		ConsumerGroupGeneration: c.polled.session.GenerationID(),
		ConsumerID:              c.polled.session.MemberID()}
	request.AddBlock(last.Topic, last.Partition, last.Offset+1, 0, "")
	coordinator, err := c.client.Coordinator(c.groupID)
	if err != nil {
		return err
	}
	response, err := coordinator.CommitOffset(request)
	if err != nil {
		return err
	}
	if code := response.Errors[last.Topic][last.Partition]; code != sarama.ErrNoError {
		return code
	}
	return nil
}

func (c *saramaConsumer) close() {
	c.cancel()
	_ = c.client.RefreshCoordinator(c.groupID) // or the member may not leave its group
	_ = c.group.Close()
	_ = c.client.Close()
}
