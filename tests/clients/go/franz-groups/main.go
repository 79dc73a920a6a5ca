// Go services that share their work through franz-go.
package main

import (
	"context"
	"os"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"tidelog/clients/judge"
)

type program struct {
	brokers string
	context context.Context
	admin   *kadm.Client
}

func main() {
	p := &program{brokers: os.Args[1], context: context.Background()}
	if len(os.Args) > 2 {
		judge.JoinsToBeKilled(os.Args[2], p.joins(kgo.SessionTimeout(judge.ShortSession)))
		return
	}
	p.admin = kadm.NewClient(p.connects())
	eager := p.joins(kgo.Balancers(kgo.RangeBalancer()))
	judge.NewGroup(p.brokers, "franz-eager").MembersComeAndGo(eager)
	cooperative := p.joins(kgo.Balancers(kgo.CooperativeStickyBalancer()))
	judge.NewGroup(p.brokers, "franz-cooperative").MembersComeAndGo(cooperative)
	judge.NewGroup(p.brokers, "franz-killed").ReplacesTheKilled(p.joins())
	judge.NewGroup(p.brokers, "franz-static").StaticMembersComeBack(p.joinsAsInstance)
	p.offsetsAreMovedAndForgotten()
	p.aPatternFindsWhatComesLater()
	p.admin.Close()
	judge.Done()
}

func (p *program) connects(options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(p.brokers))...)
	judge.Must(err)
	return client
}

func (p *program) joins(options ...kgo.Opt) judge.Join {
	return func(group *judge.Group, name string) func() {
		return p.consumes(group, name, options...).CloseAllowingRebalance
	}
}

func (p *program) joinsAsInstance(group *judge.Group, name string) func() {
	return p.joins(kgo.Balancers(kgo.RangeBalancer()), kgo.InstanceID(name))(group, name)
}

func (p *program) consumes(group *judge.Group, name string, options ...kgo.Opt) *kgo.Client {
	client := p.connects(append([]kgo.Opt{
		kgo.ConsumerGroup(group.Name),
		kgo.ConsumeTopics(group.Name),
		kgo.HeartbeatInterval(judge.Heartbeat),
		kgo.MetadataMinAge(judge.Heartbeat),
		kgo.DisableAutoCommit(),
		kgo.BlockRebalanceOnPoll(), // until what was polled is processed
		kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, given map[string][]int32) {
			group.Assigned(name, given[group.Name]...)
		}),
		kgo.OnPartitionsRevoked(func(ctx context.Context, c *kgo.Client, taken map[string][]int32) {
			judge.Must(c.CommitUncommittedOffsets(ctx))
			group.Revoked(name, taken[group.Name]...)
		}),
	}, options...)...)
	go func() {
		for {
			fetches := client.PollFetches(p.context)
			if fetches.IsClientClosed() {
				return
			}
			judge.Must(fetches.Err())
			fetches.EachRecord(func(record *kgo.Record) {
				group.Consumed(name, record.Partition, record.Offset)
			})
			client.AllowRebalance()
		}
	}()
	return client
}

func (p *program) offsetsAreMovedAndForgotten() {
	group := judge.NewGroup(p.brokers, "franz-moved")
	group.Produces()
	moved := kadm.Offsets{}
	moved.AddOffset(group.Name, 0, 5, -1)
	judge.Must(p.admin.CommitAllOffsets(p.context, group.Name, moved))
	group.Rewinds(0, 5)
	member := p.consumes(group, "member")
	group.Settles("member")

	group.Rewinds(1, 7)
	member.SetOffsets(map[string]map[int32]kgo.EpochOffset{group.Name: {1: {Epoch: -1, Offset: 7}}})
	group.Settles("member")

	_, err := p.admin.DeleteGroup(p.context, group.Name)
	judge.Fails("NON_EMPTY_GROUP", err)
	member.CloseAllowingRebalance()
	committed, err := p.admin.FetchOffsets(p.context, group.Name)
	judge.Must(err)
	for partition := range int32(judge.GroupPartitions) {
		offset, _ := committed.Lookup(group.Name, partition)
		judge.Equal("committed", int64(judge.Each), offset.At)
	}
	_, err = p.admin.DeleteGroup(p.context, group.Name)
	judge.Must(err)
	listed, err := p.admin.ListGroups(p.context)
	judge.Must(err)
	judge.Check(listed["franz-eager"].State == "Empty", "expected an empty group, saw %v", listed)
	_, left := listed[group.Name]
	judge.Check(!left, "expected %s to be deleted, saw %v", group.Name, listed)
}

func (p *program) aPatternFindsWhatComesLater() {
	member := p.connects(
		kgo.ConsumerGroup("franz-patterns"), kgo.ConsumeRegex(), kgo.ConsumeTopics("^franz-pattern-.*"),
		kgo.MetadataMinAge(judge.Heartbeat), kgo.MetadataMaxAge(2*judge.Heartbeat))
	defer member.Close()
	for _, topic := range []string{"franz-pattern-a", "franz-pattern-b"} {
		judge.NewGroup(p.brokers, topic).Produces()
		for left := judge.GroupPartitions * judge.Each; left > 0; {
			fetches := member.PollFetches(p.context)
			judge.Must(fetches.Err())
			fetches.EachRecord(func(record *kgo.Record) {
				judge.Equal("topic found", topic, record.Topic)
				left--
			})
		}
	}
}
