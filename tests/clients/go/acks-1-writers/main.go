// Writes to a topic with sarama and kafka-go, with acks=1 and their default timeouts and retries.
//
// It answers each input line once both have written more. At the end of its input, it prints how
// many records each has failed.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"

	"tidelog/clients/judge"
)

const interval = 20 * time.Millisecond

type writer struct {
	write                func() error
	acknowledged, failed atomic.Int64
}

func main() {
	broker, topic := os.Args[1], os.Args[2]
	writers := []*writer{withSarama(broker, topic), withKafkaGo(broker, topic)}
	var isStopping atomic.Bool
	var running sync.WaitGroup
	for _, each := range writers {
		running.Add(1)
		go each.run(&isStopping, &running)
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		for _, each := range writers {
			before := each.acknowledged.Load()
			judge.Eventually("records are acknowledged", func() bool {
				return each.acknowledged.Load() > before+10
			})
		}
		fmt.Println("written")
	}
	isStopping.Store(true)
	running.Wait()
	fmt.Printf("failed: sarama %d, kafka-go %d\n", writers[0].failed.Load(), writers[1].failed.Load())
}

// Starts writes at a steady rate, whether or not the earlier ones have ended.
func (w *writer) run(isStopping *atomic.Bool, running *sync.WaitGroup) {
	defer running.Done()
	for ; !isStopping.Load(); time.Sleep(interval) {
		running.Add(1)
		go func() {
			defer running.Done()
			if err := w.write(); err != nil {
				fmt.Fprintln(os.Stderr, err)
				w.failed.Add(1)
			} else {
				w.acknowledged.Add(1)
			}
		}()
	}
}

func withSarama(broker, topic string) *writer {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true // which a SyncProducer wants
	producer, err := sarama.NewSyncProducer([]string{broker}, config)
	judge.Must(err)
	return &writer{write: func() error {
		message := &sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder("sarama")}
		_, _, err := producer.SendMessage(message)
		return err
	}}
}

func withKafkaGo(broker, topic string) *writer {
	producer := &kafka.Writer{Addr: kafka.TCP(broker), Topic: topic, RequiredAcks: kafka.RequireOne}
	return &writer{write: func() error {
		return producer.WriteMessages(context.Background(), kafka.Message{Value: []byte("kafka-go")})
	}}
}
