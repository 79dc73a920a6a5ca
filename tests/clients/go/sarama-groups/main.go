// Go services that share their work through sarama.
package main

import (
	"context"
	"errors"
	"os"
	"sync"

	"github.com/IBM/sarama"

	"tidelog/clients/judge"
)

type program struct {
	brokers []string
	admin   sarama.ClusterAdmin
}

func main() {
	p := &program{brokers: os.Args[1:2]}
	if len(os.Args) > 2 {
		config := config()
		config.Consumer.Group.Session.Timeout = judge.ShortSession
		judge.JoinsToBeKilled(os.Args[2], p.joins(config))
		return
	}
	var err error
	p.admin, err = sarama.NewClusterAdmin(p.brokers, config())
	judge.Must(err)
	eager := p.joins(config())
	judge.NewGroup(os.Args[1], "sarama-eager").MembersComeAndGo(eager)
	cooperative := config()
	cooperative.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{
		sarama.NewBalanceStrategyCooperativeSticky(),
	}
	judge.NewGroup(os.Args[1], "sarama-cooperative").MembersComeAndGo(p.joins(cooperative))
	judge.NewGroup(os.Args[1], "sarama-killed").ReplacesTheKilled(eager)
	judge.NewGroup(os.Args[1], "sarama-static").StaticMembersComeBack(p.joinsAsInstance)
	p.offsetsAreMovedAndForgotten()
	judge.Must(p.admin.Close())
	judge.Done()
}

func config() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.V4_0_0_0
	config.Consumer.Return.Errors = true
	config.Consumer.MaxWaitTime = judge.Heartbeat // which closing a consumer waits for
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Group.Heartbeat.Interval = judge.Heartbeat
	return config
}

func (p *program) joins(config *sarama.Config) judge.Join {
	return func(group *judge.Group, name string) func() {
		return p.consumes(config, &member{group: group, name: name})
	}
}

func (p *program) joinsAsInstance(group *judge.Group, name string) func() {
	config := config()
	config.Consumer.Group.InstanceId = name
	return p.joins(config)(group, name)
}

// Consumes in session after session until the returned function is called.
func (p *program) consumes(config *sarama.Config, member *member) func() {
	consumer, err := sarama.NewConsumerGroup(p.brokers, member.group.Name, config)
	judge.Must(err)
	go func() {
		for err := range consumer.Errors() {
			judge.Must(err)
		}
	}()
	var running sync.WaitGroup
	running.Go(func() {
		for {
			err := consumer.Consume(context.Background(), []string{member.group.Name}, member)
			if errors.Is(err, sarama.ErrClosedConsumerGroup) {
				return
			}
			judge.Must(err)
		}
	})
	return func() {
		judge.Must(consumer.Close())
		running.Wait()
	}
}

// A member of a group, as sarama calls it back.
type member struct {
	group *judge.Group
	name  string
	// Where to go on in some partitions, against what is committed.
	seeks map[int32]int64
}

func (m *member) Setup(session sarama.ConsumerGroupSession) error {
	for partition, offset := range m.seeks {
		session.ResetOffset(m.group.Name, partition, offset, "")
	}
	return nil
}

func (m *member) Cleanup(sarama.ConsumerGroupSession) error {
	return nil
}

func (m *member) ConsumeClaim(
	session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim,
) error {
	m.group.Assigned(m.name, claim.Partition())
	for message := range claim.Messages() {
		m.group.Consumed(m.name, message.Partition, message.Offset)
		session.MarkMessage(message, "") // committed before the partition goes to another
	}
	m.group.Revoked(m.name, claim.Partition())
	return nil
}

func (p *program) offsetsAreMovedAndForgotten() {
	group := judge.NewGroup(os.Args[1], "sarama-moved")
	group.Produces()
	moved := map[string]map[int32]sarama.OffsetAndMetadata{
		group.Name: {0: {Offset: 5, LeaderEpoch: -1}},
	}
	_, err := p.admin.AlterConsumerGroupOffsets(group.Name, moved, nil)
	judge.Must(err)
	group.Rewinds(0, 5)
	leave := p.joins(config())(group, "moved")
	group.Settles("moved")
	err = p.admin.DeleteConsumerGroup(group.Name)
	judge.Check(errors.Is(err, sarama.ErrNonEmptyGroup), "expected a refusal, saw %v", err)
	leave()

	group.Rewinds(1, 7)
	seeks := map[int32]int64{1: 7}
	leave = p.consumes(config(), &member{group: group, name: "sought", seeks: seeks})
	group.Settles("sought")
	p.groupIs(group.Name, "Stable", 1)
	leave()
	p.groupIs(group.Name, "Empty", 0)
	p.offsetIs(group.Name, judge.Each)
	judge.Must(p.admin.DeleteConsumerGroup(group.Name))
	p.offsetIs(group.Name, -1)
	listed, err := p.admin.ListConsumerGroups()
	judge.Must(err)
	judge.Equal("protocol type", "consumer", listed["sarama-eager"])
	_, left := listed[group.Name]
	judge.Check(!left, "expected %s to be deleted, saw %v", group.Name, listed)
}

func (p *program) groupIs(name, state string, members int) {
	described, err := p.admin.DescribeConsumerGroups([]string{name})
	judge.Must(err)
	judge.Equal("state", state, described[0].State)
	judge.Equal("members", members, len(described[0].Members))
}

// Expects this to be committed for each partition.
func (p *program) offsetIs(name string, offset int64) {
	partitions := []int32{0, 1, 2, 3, 4, 5}
	committed, err := p.admin.ListConsumerGroupOffsets(name, map[string][]int32{name: partitions})
	judge.Must(err)
	for _, partition := range partitions {
		judge.Equal("committed", offset, committed.GetBlock(name, partition).Offset)
	}
}
