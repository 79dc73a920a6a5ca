// Runs one client of franz-go, sarama or kafka-go for each connection.
// python/enumeration/drivers.py has the protocol.
package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"tidelog/clients/judge"
)

// backoff is how long an application waits after an error of its consumer.
const backoff = 200 * time.Millisecond

type library interface {
	open(role string, s settings) (client, error)
	settingNames() []string
}

type client interface {
	execute(words []string) error
	// abandon ends the client without waiting for the broker, as far as the library can.
	abandon()
}

// A classified error says what the application must do: see the protocol. Others are fatal.
type classified struct {
	class string
	error
}

func main() {
	libraries := map[string]library{"franz-go": franzLibrary{}, "sarama": saramaLibrary{}, "kafka-go": kafkaGoLibrary{}}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	judge.Must(err)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	for {
		connection, err := listener.Accept()
		judge.Must(err)
		go serve(connection, libraries[os.Args[1]])
	}
}

func serve(connection net.Conn, library library) {
	var opened client
	for lines := bufio.NewScanner(connection); lines.Scan(); {
		var err error
		switch words := strings.Fields(lines.Text()); {
		case words[0] == "settings":
			fmt.Fprintln(connection, "settings", strings.Join(library.settingNames(), " "))
		case opened == nil:
			if opened, err = library.open(words[0], parseSettings(words, reporter{connection})); err != nil {
				opened = nil
			}
		default:
			err = opened.execute(words)
		}
		if failure := (classified{class: "fatal"}); err != nil {
			errors.As(err, &failure)
			fmt.Fprintf(connection, "%s %q\n", failure.class, err)
		} else {
			fmt.Fprintln(connection, "ok")
		}
	}
	connection.Close()
	if opened != nil {
		opened.abandon()
	}
}

// A reporter sends the lines that are no replies.
type reporter struct{ connection net.Conn }

func (r reporter) delivered(value []byte, offset int64, err error) {
	if err != nil {
		fmt.Fprintf(r.connection, "failed %s %q\n", nameOf(value), err)
	} else {
		fmt.Fprintln(r.connection, "acknowledged", nameOf(value), offset)
	}
}

func (r reporter) consumed(topic string, partition int32, offset int64, value []byte) {
	fmt.Fprintln(r.connection, "record", topic, partition, offset, nameOf(value))
}

// problem names an error by its innermost cause, which has no address or topic in its text.
func (r reporter) problem(err error) {
	cause := err
	for errors.Unwrap(cause) != nil {
		cause = errors.Unwrap(cause)
	}
	words := strings.Fields(cause.Error())
	fmt.Fprintf(r.connection, "problem %s %q\n", strings.Join(words[:min(len(words), 6)], "-"), err)
}

// A record has the arguments of the command `send`.
type record struct {
	topic      string
	partition  int32
	key, value []byte
	timestamp  time.Time
}

func parseRecord(words []string) record {
	name := []byte(words[3])
	parsed := record{words[1], integer(words[2]), name, name, time.Now()}
	if len(words) > 4 {
		padding := bytes.Repeat([]byte(" "), max(int(integer(words[4]))-len(name), 0))
		parsed.value = append([]byte(words[3]), padding...)
	}
	switch words[len(words)-1] {
	case "keyless":
		parsed.key = nil
	case "future":
		parsed.timestamp = parsed.timestamp.Add(24 * time.Hour)
	}
	return parsed
}

func nameOf(value []byte) string {
	name, _, _ := bytes.Cut(value, []byte(" "))
	return string(name)
}

func integer(word string) int32 {
	number, err := strconv.ParseInt(word, 10, 32)
	judge.Must(err)
	return int32(number)
}

func unknown(words []string) error { panic("unknown command " + words[0]) }
