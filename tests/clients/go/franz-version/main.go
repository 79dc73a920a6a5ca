// Tells which version of Kafka the broker is taken for by whoever asks franz-go, such as KMinion and
// Redpanda Console.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"tidelog/clients/judge"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), judge.Patience)
	defer cancel()
	client, err := kgo.NewClient(kgo.SeedBrokers(os.Args[1]))
	judge.Must(err)
	defer client.Close()
	versions, err := kmsg.NewPtrApiVersionsRequest().RequestWith(ctx, client)
	judge.Must(err)
	fmt.Println(kversion.FromApiVersionsResponse(versions).VersionGuess())
}
