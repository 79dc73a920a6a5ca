// The driver's commands with sarama's asynchronous producer.
package main

import (
	"time"

	"github.com/IBM/sarama"
)

type saramaProducer struct {
	connections sarama.Client
	client      sarama.AsyncProducer
}

func (p *saramaProducer) open(s settings) (err error) {
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.ClientID = s.name
	config.Metadata.Full = false
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Flush.Frequency = 100 * time.Millisecond // so that partitions share a request
	if s.transactional {
		config.Producer.Transaction.ID = s.name
	}
	if s.timeout != 0 {
		config.Net.ReadTimeout = s.timeout
	}
	if s.backoff != 0 {
		config.Producer.Retry.Backoff = s.backoff
	}
	// NewAsyncProducer leaves its connections open if it fails.
	if p.connections, err = sarama.NewClient([]string{s.address}, config); err != nil {
		return err
	}
	client, err := sarama.NewAsyncProducerFromClient(p.connections)
	if err != nil {
		return err
	}
	p.client = client
	go func() {
		for message := range client.Successes() {
			s.onDelivery(message.Metadata.(string), message.Offset, nil)
		}
	}()
	go func() {
		for failure := range client.Errors() {
			value, _ := failure.Msg.Metadata.(string) // sarama also reports its own control messages
			s.onDelivery(value, -1, failure.Err)
		}
	}()
	return nil
}

func (p *saramaProducer) begin() error { return p.client.BeginTxn() }

func (p *saramaProducer) send(topic string, partition int32, value string) {
	p.client.Input() <- &sarama.ProducerMessage{
		Topic: topic, Partition: partition, Value: sarama.StringEncoder(value), Metadata: value,
	}
}

func (p *saramaProducer) sendOffsets(group, topic string, number int32) error {
	offsets := []*sarama.PartitionOffsetMetadata{{Offset: int64(number)}, {Partition: number, Offset: int64(number)}}
	return p.client.AddOffsetsToTxn(map[string][]*sarama.PartitionOffsetMetadata{topic: offsets}, group)
}

func (p *saramaProducer) commit() error { return p.client.CommitTxn() }

func (p *saramaProducer) abort() error { return p.client.AbortTxn() }

func (p *saramaProducer) classify(error) string {
	switch {
	case p.client == nil || p.client.TxnStatus()&sarama.ProducerTxnFlagFatalError != 0:
		return "fatal"
	case p.client.TxnStatus()&sarama.ProducerTxnFlagAbortableError != 0:
		return "abortable"
	}
	return "retriable"
}

func (p *saramaProducer) close() {
	if p.client != nil {
		p.client.AsyncClose()
	}
	if p.connections != nil {
		p.connections.Close()
	}
}
