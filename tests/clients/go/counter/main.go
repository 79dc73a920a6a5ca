// Forwards connections to brokers, and counts each client's requests for the twin runs.
//
// usage: counter LISTEN_PORT:BROKER_PORT..
//
// For each prefix of client ids on its standard input, it prints a JSON object with the number of
// requests of each API since that prefix was last read. A client id's prefix ends at its last dot.
package main

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"tidelog/clients/judge"
)

// headerBytes covers a request's size, API, version, correlation id and the length of its client id.
const headerBytes = 14

var (
	lock   sync.Mutex
	counts = map[string]map[string]int{}
)

func main() {
	for _, ports := range os.Args[1:] {
		own, broker, _ := strings.Cut(ports, ":")
		go listenWhileBrokerDoes("127.0.0.1:"+own, "127.0.0.1:"+broker)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		lock.Lock()
		counted := counts[lines.Text()]
		delete(counts, lines.Text())
		lock.Unlock()
		judge.Must(json.NewEncoder(os.Stdout).Encode(counted))
	}
}

// listenWhileBrokerDoes lets clients meet a closed port while the broker is down.
func listenWhileBrokerDoes(own, broker string) {
	var listener net.Listener
	for ; ; time.Sleep(10 * time.Millisecond) {
		probe, err := net.Dial("tcp", broker)
		if err != nil {
			if listener != nil {
				listener.Close()
				listener = nil
			}
			continue
		}
		if listener == nil {
			listener, err = net.Listen("tcp", own)
			judge.Must(err)
			go accept(listener, broker)
		}
		io.Copy(io.Discard, probe)
		probe.Close()
	}
}

func accept(listener net.Listener, address string) {
	for {
		client, err := listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		judge.Must(err)
		go forward(client.(*net.TCPConn), address)
	}
}

func forward(client *net.TCPConn, address string) {
	defer client.Close()
	broker, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer broker.Close()
	go func() {
		// The broker may still process the requests of a client that has gone.
		defer broker.(*net.TCPConn).CloseWrite()
		requests := bufio.NewReaderSize(io.TeeReader(client, broker), 1<<16)
		for count(requests) == nil {
		}
	}()
	io.Copy(client, broker)
}

// count reads one request.
func count(requests *bufio.Reader) error {
	header, err := requests.Peek(headerBytes)
	if err != nil {
		return err
	}
	size := int(binary.BigEndian.Uint32(header))
	api := kmsg.NameForKey(int16(binary.BigEndian.Uint16(header[4:])))
	idBytes := max(int(int16(binary.BigEndian.Uint16(header[12:]))), 0)
	// A login after SaslHandshake 0 is no request, and has no client id.
	if headerBytes+idBytes <= 4+size {
		if header, err = requests.Peek(headerBytes + idBytes); err != nil {
			return err
		}
		id := string(header[headerBytes:])
		prefix := id[:max(strings.LastIndex(id, "."), 0)]
		lock.Lock()
		if counts[prefix] == nil {
			counts[prefix] = map[string]int{}
		}
		counts[prefix][api]++
		lock.Unlock()
	}
	_, err = requests.Discard(4 + size)
	return err
}
