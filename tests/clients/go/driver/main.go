// Runs producers of franz-go or sarama for the fault enumeration.
// python/enumeration/drivers.py has the protocol.
package main

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"tidelog/clients/judge"
)

type settings struct {
	address, name    string
	transactional    bool
	timeout, backoff time.Duration // 0 keeps the default
	onDelivery       func(value string, offset int64, err error)
}

type producer interface {
	open(settings) error
	begin() error
	send(topic string, partition int32, value string)
	sendOffsets(group, topic string, number int32) error
	commit() error
	abort() error
	// classify returns "retriable", "abortable" or "fatal".
	classify(error) string
	close()
}

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	judge.Must(err)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	for {
		connection, err := listener.Accept()
		judge.Must(err)
		libraries := map[string]producer{"franz-go": &franzProducer{}, "sarama": &saramaProducer{}}
		go serve(connection, libraries[os.Args[1]])
	}
}

func serve(connection net.Conn, client producer) {
	defer client.close()
	defer connection.Close()
	onDelivery := func(value string, offset int64, err error) {
		if err != nil {
			fmt.Fprintf(connection, "failed %s %q\n", value, err)
		} else {
			fmt.Fprintln(connection, "acknowledged", value, offset)
		}
	}
	for lines := bufio.NewScanner(connection); lines.Scan(); {
		if err := execute(client, strings.Fields(lines.Text()), onDelivery); err != nil {
			fmt.Fprintf(connection, "%s %q\n", client.classify(err), err)
		} else {
			fmt.Fprintln(connection, "ok")
		}
	}
}

func execute(client producer, words []string, onDelivery func(string, int64, error)) error {
	switch words[0] {
	case "open":
		timeout := time.Duration(integer(words[4])) * time.Millisecond
		backoff := time.Duration(integer(words[5])) * time.Millisecond
		return client.open(settings{words[1], words[2], words[3] == "transactional", timeout, backoff, onDelivery})
	case "begin":
		return client.begin()
	case "send":
		client.send(words[1], integer(words[2]), words[3])
		return nil
	case "offsets":
		return client.sendOffsets(words[1], words[2], integer(words[3]))
	case "commit":
		return client.commit()
	case "abort":
		return client.abort()
	}
	panic("unknown command " + words[0])
}

func integer(word string) int32 {
	number, err := strconv.ParseInt(word, 10, 32)
	judge.Must(err)
	return int32(number)
}
