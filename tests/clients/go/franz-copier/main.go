// A consume-transform-produce loop with franz-go's GroupTransactSession. It copies input to
// copy.input and aborts every seventh transaction. An error that the session reports ends it.
package main

import (
	"context"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"tidelog/clients/judge"
)

func main() {
	ctx := context.Background()
	session, err := kgo.NewGroupTransactSession(
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
		kgo.TransactionalID("copier"),
		kgo.ConsumerGroup("copier"),
		kgo.InstanceID("copier"),
		kgo.ConsumeTopics("input"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.DefaultProduceTopic("copy.input"),
	)
	judge.Must(err)
	// Aborts the transaction of a killed predecessor, whose pending offsets would block the group.
	_, _, err = session.Client().ProducerID(ctx)
	judge.Must(err)
	for number := 1; ; {
		var copies []*kgo.Record
		session.PollRecords(ctx, 500).EachRecord(func(record *kgo.Record) {
			copies = append(copies, &kgo.Record{Key: record.Key, Value: record.Value})
		})
		if len(copies) == 0 {
			continue
		}
		judge.Must(session.Begin())
		isSent := session.ProduceSync(ctx, copies...).FirstErr() == nil
		_, err = session.End(ctx, kgo.TransactionEndTry(isSent && number%7 != 0))
		judge.Must(err)
		number++
	}
}
