// Go services that share their work through kafka-go: its Reader, and the ConsumerGroup below it.
package main

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"github.com/segmentio/kafka-go"

	"tidelog/clients/judge"
)

type program struct {
	broker  string
	context context.Context
	client  *kafka.Client
}

func main() {
	broker := os.Args[1]
	client := &kafka.Client{Addr: kafka.TCP(broker), Timeout: judge.Patience}
	p := &program{broker: broker, context: context.Background(), client: client}
	if len(os.Args) > 2 {
		judge.JoinsToBeKilled(os.Args[2], p.joins(judge.ShortSession))
		return
	}
	join := p.joins(0) // the default
	judge.NewGroup(broker, "segmentio").MembersComeAndGo(join)
	judge.NewGroup(broker, "segmentio-killed").ReplacesTheKilled(join)
	p.aReaderGoesOnFromWhatWasCommitted()
	judge.Done()
}

func (p *program) joins(session time.Duration) judge.Join {
	return func(group *judge.Group, name string) func() {
		consumer, err := kafka.NewConsumerGroup(kafka.ConsumerGroupConfig{
			ID: group.Name, Brokers: []string{p.broker}, Topics: []string{group.Name},
			HeartbeatInterval: judge.Heartbeat, SessionTimeout: session,
			JoinGroupBackoff: judge.Heartbeat,
		})
		judge.Must(err)
		var running sync.WaitGroup
		running.Go(func() {
			for {
				generation, err := consumer.Next(p.context)
				if errors.Is(err, kafka.ErrGroupClosed) {
					return
				}
				if errors.Is(err, kafka.RebalanceInProgress) {
					continue // somebody else joined meanwhile, and so it joins again
				}
				judge.Must(err)
				for _, assignment := range generation.Assignments[group.Name] {
					group.Assigned(name, int32(assignment.ID))
					generation.Start(func(ctx context.Context) {
						p.consumes(ctx, generation, group, name, assignment)
					})
				}
			}
		})
		return func() {
			judge.Must(consumer.Close())
			running.Wait()
		}
	}
}

// Consumes a partition until the generation ends, and commits how far it came.
func (p *program) consumes(
	ctx context.Context, generation *kafka.Generation, group *judge.Group, name string,
	assignment kafka.PartitionAssignment,
) {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: []string{p.broker}, Topic: group.Name, Partition: assignment.ID,
		MaxWait: judge.Heartbeat,
	})
	judge.Must(reader.SetOffset(assignment.Offset))
	next := assignment.Offset
	for {
		message, err := reader.ReadMessage(ctx)
		if errors.Is(err, kafka.ErrGenerationEnded) {
			break
		}
		judge.Must(err)
		group.Consumed(name, int32(message.Partition), message.Offset)
		next = message.Offset + 1
	}
	judge.Must(reader.Close())
	if next >= 0 { // else nothing was there yet
		offsets := map[string]map[int]int64{group.Name: {assignment.ID: next}}
		judge.Must(generation.CommitOffsets(offsets))
	}
	group.Revoked(name, int32(assignment.ID))
}

func (p *program) aReaderGoesOnFromWhatWasCommitted() {
	group := judge.NewGroup(p.broker, "segmentio-reader")
	group.Produces()
	moved, err := p.client.OffsetCommit(p.context, &kafka.OffsetCommitRequest{
		GroupID: group.Name, GenerationID: -1,
		Topics: map[string][]kafka.OffsetCommit{group.Name: {{Partition: 0, Offset: 5}}},
	})
	judge.Must(err)
	judge.Must(moved.Topics[group.Name][0].Error)
	p.readsTheRest(group, judge.GroupPartitions*judge.Each-5, map[int]int64{0: 5})
	p.groupIs(group.Name, "Empty", 0)
	group.Produces()
	p.readsTheRest(group, judge.GroupPartitions*judge.Each, map[int]int64{
		0: judge.Each, 1: judge.Each, 2: judge.Each, 3: judge.Each, 4: judge.Each, 5: judge.Each,
	})
	deleted, err := p.client.DeleteGroups(p.context, &kafka.DeleteGroupsRequest{
		GroupIDs: []string{group.Name},
	})
	judge.Must(err)
	judge.Must(deleted.Errors[group.Name])
	p.groupIs(group.Name, "Dead", 0)
}

// Reads as many records as are left, from these offsets; the reader commits each.
func (p *program) readsTheRest(group *judge.Group, count int, next map[int]int64) {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: []string{p.broker}, GroupID: group.Name, Topic: group.Name,
		MaxWait: judge.Heartbeat, HeartbeatInterval: judge.Heartbeat,
		StartOffset: kafka.FirstOffset,
	})
	for range count {
		message, err := reader.ReadMessage(p.context)
		judge.Must(err)
		judge.Equal("offset", next[message.Partition], message.Offset)
		next[message.Partition]++
	}
	p.groupIs(group.Name, "Stable", 1)
	judge.Must(reader.Close())
}

func (p *program) groupIs(name, state string, members int) {
	described, err := p.client.DescribeGroups(p.context, &kafka.DescribeGroupsRequest{
		GroupIDs: []string{name},
	})
	judge.Must(err)
	judge.Must(described.Groups[0].Error)
	judge.Equal("state", state, described.Groups[0].GroupState)
	judge.Equal("members", members, len(described.Groups[0].Members))
}
