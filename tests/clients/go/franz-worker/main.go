// Members of the group "workers" that print the numbers in the topic "work", until their input ends.
//
// usage: franz-worker BOOTSTRAP consumer|share MEMBERS
package main

import (
	"context"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	isShare := os.Args[2] == "share"
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ConsumeTopics("work"),
		kgo.FetchMaxWait(200 * time.Millisecond), kgo.MetadataMinAge(100 * time.Millisecond),
	}
	if isShare {
		options = append(options, kgo.ShareGroup("workers"))
	} else {
		options = append(options, kgo.ConsumerGroup("workers"), kgo.ServerSideBalancer(),
			kgo.AutoCommitInterval(200*time.Millisecond))
	}
	running, stop := context.WithCancel(context.Background())
	var members sync.WaitGroup
	for left := number(os.Args[3]); left > 0; left-- {
		client, err := kgo.NewClient(options...)
		if err != nil {
			log.Fatal(err)
		}
		members.Add(1)
		go func() {
			defer members.Done()
			work(running, client, isShare)
		}()
	}
	io.Copy(io.Discard, os.Stdin)
	stop()
	members.Wait()
}

func work(running context.Context, client *kgo.Client, isShare bool) {
	defer client.Close()
	for running.Err() == nil {
		fetches := client.PollFetches(running)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		var lines []byte
		fetches.EachRecord(func(record *kgo.Record) {
			if !isShare || outcome(record) == kgo.AckAccept {
				lines = append(append(lines, record.Value...), '\n')
			}
		})
		os.Stdout.Write(lines)
		if isShare {
			fetches.EachRecord(func(record *kgo.Record) { record.Ack(outcome(record)) })
		}
	}
}

// Some records are rejected, some always fail, and some fail once.
func outcome(record *kgo.Record) kgo.AckStatus {
	switch value := number(string(record.Value)); {
	case value%1000 == 1:
		return kgo.AckReject
	case value%1000 == 2, value%100 == 3 && record.DeliveryCount() == 1:
		return kgo.AckRelease
	}
	return kgo.AckAccept
}

func number(text string) int {
	value, err := strconv.Atoi(text)
	if err != nil {
		log.Fatal(err)
	}
	return value
}
