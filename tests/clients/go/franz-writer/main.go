// Writes each line of its input with an idempotent producer: franz-writer BOOTSTRAP TOPIC.
package main

import (
	"bufio"
	"context"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"tidelog/clients/judge"
)

func main() {
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
		kgo.DefaultProduceTopic(os.Args[2]),
	)
	judge.Must(err)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		judge.Must(client.ProduceSync(context.Background(), kgo.StringRecord(lines.Text())).FirstErr())
	}
}
