// Prints the offsets of the topic "orders" and the lags of its groups: sarama-exporter BOOTSTRAP.
// It sends the requests of kafka_exporter, with the same library and in the same old versions.
package main

import (
	"fmt"
	"os"

	"github.com/IBM/sarama"

	"tidelog/clients/judge"
)

const topic = "orders"

func main() {
	config := sarama.NewConfig()
	config.Version = sarama.V2_0_0_0
	client, err := sarama.NewClient([]string{os.Args[1]}, config)
	judge.Must(err)
	oldest, err := client.GetOffset(topic, 0, sarama.OffsetOldest)
	judge.Must(err)
	newest, err := client.GetOffset(topic, 0, sarama.OffsetNewest)
	judge.Must(err)
	isr, err := client.InSyncReplicas(topic, 0)
	judge.Must(err)
	fmt.Printf("%d brokers, %d in sync, offsets %d to %d\n", len(client.Brokers()), len(isr), oldest, newest)
	for _, broker := range client.Brokers() {
		if err := broker.Open(config); err != sarama.ErrAlreadyConnected {
			judge.Must(err)
		}
		printLags(broker, newest)
	}
}

// printLags asks one broker for the groups that it coordinates.
func printLags(broker *sarama.Broker, newest int64) {
	listed, err := broker.ListGroups(&sarama.ListGroupsRequest{})
	judge.Must(err)
	describe := sarama.DescribeGroupsRequest{}
	for name := range listed.Groups {
		describe.AddGroup(name)
	}
	described, err := broker.DescribeGroups(&describe)
	judge.Must(err)
	for _, group := range described.Groups {
		request := sarama.OffsetFetchRequest{ConsumerGroup: group.GroupId, Version: 4}
		request.AddPartition(topic, 0)
		offsets, err := broker.FetchOffset(&request)
		judge.Must(err)
		lag := newest - offsets.GetBlock(topic, 0).Offset
		fmt.Printf("%s: %d members, lag %d\n", group.GroupId, len(group.Members), lag)
	}
}
