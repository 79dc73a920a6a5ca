// Runs clients of franz-go and sarama for the soak. scripts/python/harness/clients.py describes the protocol.
package main

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"tidelog/clients/judge"
)

const (
	callTimeout    = 60 * time.Second
	pollTimeout    = 500 * time.Millisecond
	sessionTimeout = 15 * time.Second
	metadataMaxAge = 3 * time.Second
	none           = "-"
)

type record struct {
	partition  int32
	offset     int64
	key, value []byte
}

type producer interface {
	begin() error
	// send returns the records' offsets.
	send(topic string, records []record) ([]int64, error)
	sendOffset(group, topic string, partition int32, offset int64) error
	end(commits bool) error
	close()
}

type consumer interface {
	poll() ([]record, error)
	// commit commits the records of the last poll.
	commit() error
	close()
}

// session is the client of one connection.
type session struct {
	producer producer
	consumer consumer
}

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	judge.Must(err)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	go func() {
		for {
			connection, err := listener.Accept()
			judge.Must(err)
			go serve(connection)
		}
	}()
	_, _ = io.Copy(io.Discard, os.Stdin)
}

func serve(connection net.Conn) {
	var client session
	for lines := bufio.NewScanner(connection); lines.Scan(); {
		if result, err := client.call(strings.Fields(lines.Text())); err != nil {
			fmt.Fprintln(connection, "error", strings.ReplaceAll(err.Error(), "\n", " "))
		} else {
			fmt.Fprintln(connection, "ok", strings.Join(result, " "))
		}
	}
	_ = connection.Close()
}

func (s *session) call(words []string) (result []string, err error) {
	isSarama := os.Args[1] == "sarama"
	switch words[0] {
	case "producer":
		open := newFranzProducer
		if isSarama {
			open = newSaramaProducer
		}
		s.producer, err = open(strings.Split(words[1], ","), words[2])
	case "consumer":
		open := newFranzConsumer
		if isSarama {
			open = newSaramaConsumer
		}
		s.consumer, err = open(strings.Split(words[1], ","), words[2], words[3])
	case "begin":
		err = s.producer.begin()
	case "send":
		var offsets []int64
		offsets, err = s.producer.send(words[1], parseRecords(words[2:]))
		for _, offset := range offsets {
			result = append(result, fmt.Sprint(offset))
		}
	case "offset":
		err = s.producer.sendOffset(words[1], words[2], int32(number(words[3])), number(words[4]))
	case "end":
		err = s.producer.end(words[1] == "commit")
	case "poll":
		var records []record
		records, err = s.consumer.poll()
		for _, r := range records {
			if r.value == nil {
				r.value = []byte(none)
			}
			result = append(result, fmt.Sprintf("%d:%d:%s:%s", r.partition, r.offset, r.key, r.value))
		}
	case "commit":
		err = s.consumer.commit()
	case "close":
		if s.producer != nil {
			s.producer.close()
		}
		if s.consumer != nil {
			s.consumer.close()
		}
	default:
		panic("unknown call: " + words[0])
	}
	return result, err
}

func parseRecords(words []string) (records []record) {
	for _, word := range words {
		fields := strings.Split(word, ":")
		parsed := record{partition: int32(number(fields[0])), key: []byte(fields[1])}
		if fields[2] != none {
			parsed.value = []byte(fields[2])
		}
		records = append(records, parsed)
	}
	return records
}

func number(text string) int64 {
	parsed, err := strconv.ParseInt(text, 10, 64)
	judge.Must(err)
	return parsed
}
