package judge

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
)

// Value is the value of every record of a Task.
var Value = strings.Repeat("0123456789", 1000)

// Task is one line of input from security/program.rs, and its result so far.
type Task struct {
	Action, Mechanism, User, Password, Topic, Group, ClientID string
	Brokers                                                   []string
	IsThrottled                                               atomic.Bool
	count                                                     int
	offsets                                                   []string
}

// RunTasks runs each task of standard input, and prints its result.
func RunTasks(run func(context.Context, *Task) error) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		f := strings.Split(lines.Text(), "\t")
		count, err := strconv.Atoi(f[8])
		Must(err)
		task := &Task{Action: f[0], Brokers: strings.Split(f[1], ","), Mechanism: f[2], User: f[3],
			Password: f[4], Topic: f[5], Group: f[6], ClientID: f[7], count: count}
		ctx, cancel := context.WithTimeout(context.Background(), 2*Patience)
		fmt.Println(task.result(run(ctx, task)))
		cancel()
	}
}

func (t *Task) result(err error) string {
	if err != nil {
		return "error: " + strings.ReplaceAll(err.Error(), "\n", " ")
	}
	if t.Action == "reauthenticate" {
		return "reauthenticated"
	}
	result := "offsets [" + strings.Join(t.offsets, ", ") + "]"
	if t.IsThrottled.Load() {
		result += " throttled"
	}
	return result
}

// Add counts a record that was produced or consumed.
func (t *Task) Add(offset int64, value []byte) {
	Check(string(value) == Value, "another value at offset %d", offset)
	t.offsets = append(t.offsets, fmt.Sprint(offset))
}

// IsComplete reports whether the task has all its records.
func (t *Task) IsComplete() bool {
	return len(t.offsets) >= t.count
}

// TLS trusts the test's CA, and has the user's certificate if that is the login.
func (t *Task) TLS() *tls.Config {
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(readKey("ca.pem"))
	if t.Mechanism == "CERTIFICATE" {
		pair, err := tls.X509KeyPair(readKey(t.User+".pem"), readKey(t.User+".key"))
		Must(err)
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}

// Token returns the user's token for OAUTHBEARER.
func (t *Task) Token() string {
	return string(readKey(t.User + ".jwt"))
}

func readKey(name string) []byte {
	content, err := os.ReadFile(filepath.Join(os.Args[1], name))
	Must(err)
	return content
}
