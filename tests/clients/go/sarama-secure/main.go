// Runs the tasks of security/program.rs with sarama.
package main

import (
	"context"
	"errors"
	"time"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"

	"tidelog/clients/judge"
)

func main() {
	judge.RunTasks(func(ctx context.Context, task *judge.Task) error {
		if task.Action == "consume" {
			return consume(ctx, task)
		}
		return produce(task)
	})
}

func configure(task *judge.Task) *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.ClientID = task.ClientID
	config.Producer.Return.Successes = true
	config.Consumer.Return.Errors = true
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	// Apache Kafka throttles heartbeats too, for longer than sarama's default of ten seconds.
	config.Consumer.Group.Session.Timeout = 45 * time.Second
	config.Consumer.Group.Rebalance.Retry.Backoff = 100 * time.Millisecond
	config.Net.TLS.Enable, config.Net.TLS.Config = true, task.TLS()
	login := &config.Net.SASL
	login.Enable, login.Mechanism = task.Mechanism != "CERTIFICATE", sarama.SASLMechanism(task.Mechanism)
	login.User, login.Password = task.User, task.Password
	login.TokenProvider = token(task.Token())
	login.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient {
		if task.Mechanism == sarama.SASLTypeSCRAMSHA256 {
			return &scramClient{hash: scram.SHA256}
		}
		return &scramClient{hash: scram.SHA512}
	}
	return config
}

func produce(task *judge.Task) error {
	producer, err := sarama.NewSyncProducer(task.Brokers, configure(task))
	if err != nil {
		return err
	}
	defer producer.Close()
	for !task.IsComplete() {
		message := &sarama.ProducerMessage{Topic: task.Topic, Value: sarama.StringEncoder(judge.Value)}
		_, offset, err := producer.SendMessage(message)
		if err != nil {
			return err
		}
		task.Add(offset, []byte(judge.Value))
	}
	return nil
}

func consume(ctx context.Context, task *judge.Task) error {
	group, err := sarama.NewConsumerGroup(task.Brokers, task.Group, configure(task))
	if err != nil {
		return err
	}
	defer group.Close()
	return errors.Join(group.Consume(ctx, []string{task.Topic}, handler{task}), ctx.Err())
}

type handler struct{ task *judge.Task }

func (handler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

// ConsumeClaim ends the session by returning, and sarama then commits.
func (h handler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		h.task.Add(message.Offset, message.Value)
		session.MarkMessage(message, "")
		if h.task.IsComplete() {
			break
		}
	}
	return nil
}

type token string

func (t token) Token() (*sarama.AccessToken, error) {
	return &sarama.AccessToken{Token: string(t)}, nil
}

// scramClient adapts the SCRAM library that sarama's own example uses.
type scramClient struct {
	*scram.ClientConversation
	hash scram.HashGeneratorFcn
}

func (s *scramClient) Begin(user, password, authorizationID string) error {
	client, err := s.hash.NewClient(user, password, authorizationID)
	if err == nil {
		s.ClientConversation = client.NewConversation()
	}
	return err
}
