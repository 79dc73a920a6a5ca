// The options of franz-go by their names.
package main

import (
	"os/exec"
	"reflect"
	"regexp"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

var franzOptions = map[string]any{
	"AllowAutoTopicCreation":              kgo.AllowAutoTopicCreation,
	"AllowIdempotentProduceCancellation":  kgo.AllowIdempotentProduceCancellation,
	"AlwaysRetryEOF":                      kgo.AlwaysRetryEOF,
	"AutoCommitInterval":                  kgo.AutoCommitInterval,
	"BalanceRacks":                        kgo.BalanceRacks,
	"Balancers":                           kgo.Balancers,
	"BrokerMaxWriteBytes":                 kgo.BrokerMaxWriteBytes,
	"ConcurrentTransactionsBackoff":       kgo.ConcurrentTransactionsBackoff,
	"ConnIdleTimeout":                     kgo.ConnIdleTimeout,
	"ConsiderMissingTopicDeletedAfter":    kgo.ConsiderMissingTopicDeletedAfter,
	"DialTLSConfig":                       kgo.DialTLSConfig,
	"DisableAutoCommit":                   kgo.DisableAutoCommit,
	"DisableClientMetrics":                kgo.DisableClientMetrics,
	"DisableFetchSessions":                kgo.DisableFetchSessions,
	"FetchIsolationLevel":                 kgo.FetchIsolationLevel,
	"FetchMaxBytes":                       kgo.FetchMaxBytes,
	"FetchMaxPartitionBytes":              kgo.FetchMaxPartitionBytes,
	"FetchMaxWait":                        kgo.FetchMaxWait,
	"FetchMinBytes":                       kgo.FetchMinBytes,
	"GreedyAutoCommit":                    kgo.GreedyAutoCommit,
	"HeartbeatInterval":                   kgo.HeartbeatInterval,
	"InstanceID":                          kgo.InstanceID,
	"MaxBufferedBytes":                    kgo.MaxBufferedBytes,
	"MaxBufferedRecords":                  kgo.MaxBufferedRecords,
	"MaxConcurrentFetches":                kgo.MaxConcurrentFetches,
	"MaxProduceRequestsInflightPerBroker": kgo.MaxProduceRequestsInflightPerBroker,
	"MaxVersions":                         kgo.MaxVersions,
	"MetadataMaxAge":                      kgo.MetadataMaxAge,
	"MetadataMinAge":                      kgo.MetadataMinAge,
	"ProduceRequestTimeout":               kgo.ProduceRequestTimeout,
	"ProducerBatchCompression":            kgo.ProducerBatchCompression,
	"ProducerBatchMaxBytes":               kgo.ProducerBatchMaxBytes,
	"ProducerLinger":                      kgo.ProducerLinger,
	"Rack":                                kgo.Rack,
	"RebalanceTimeout":                    kgo.RebalanceTimeout,
	"RecheckPreferredReplicaInterval":     kgo.RecheckPreferredReplicaInterval,
	"RecordDeliveryTimeout":               kgo.RecordDeliveryTimeout,
	"RecordRetries":                       kgo.RecordRetries,
	"RequestRetries":                      kgo.RequestRetries,
	"RequestTimeoutOverhead":              kgo.RequestTimeoutOverhead,
	"RequiredAcks":                        kgo.RequiredAcks,
	"RetryBackoffFn":                      kgo.RetryBackoffFn,
	"RetryTimeout":                        kgo.RetryTimeout,
	"SASL":                                kgo.SASL,
	"ServerSideBalancer":                  kgo.ServerSideBalancer,
	"SessionTimeout":                      kgo.SessionTimeout,
	"StopProducerOnDataLossDetected":      kgo.StopProducerOnDataLossDetected,
	"StreamingCompression":                kgo.StreamingCompression,
	"TransactionTimeout":                  kgo.TransactionTimeout,
	"UnknownTopicRetries":                 kgo.UnknownTopicRetries,
}

func init() {
	choice(map[string]kgo.Acks{"0": kgo.NoAck(), "1": kgo.LeaderAck(), "all": kgo.AllISRAcks()})
	choice(map[string]kgo.IsolationLevel{"read_committed": kgo.ReadCommitted()})
	choice(map[string]kgo.CompressionCodec{
		"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(), "lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
	})
	choice(map[string]kgo.GroupBalancer{
		"range": kgo.RangeBalancer(), "roundrobin": kgo.RoundRobinBalancer(), "sticky": kgo.StickyBalancer(),
	})
	parser(kversion.FromString)
	parser(func(user string) sasl.Mechanism { return plain.Auth{User: user, Pass: user}.AsMechanism() })
	parser(func(text string) func(int) time.Duration {
		return func(int) time.Duration { return must(time.ParseDuration(text)) }
	})
}

func (s settings) franzOptions() []kgo.Opt {
	options := []kgo.Opt{kgo.SeedBrokers(s.addresses...), kgo.ClientID(s.name)}
	for name, text := range s.values {
		function := reflect.ValueOf(franzOptions[name])
		var arguments []reflect.Value
		if signature := function.Type(); signature.IsVariadic() {
			arguments = append(arguments, parse(text, signature.In(0).Elem()))
		} else if signature.NumIn() == 1 {
			arguments = append(arguments, parse(text, signature.In(0)))
		}
		options = append(options, function.Call(arguments)[0].Interface().(kgo.Opt))
	}
	return options
}

// settingNames reads the library's documentation, because Go can't list a package's functions.
func (franzLibrary) settingNames() (names []string) {
	page := must(exec.Command("go", "doc", "-C", "../go", "-all", "github.com/twmb/franz-go/pkg/kgo").Output())
	for _, found := range regexp.MustCompile(`(?m)^func (\w+)\(.*\) \w*Opt$`).FindAllSubmatch(page, -1) {
		names = append(names, string(found[1]))
	}
	return names
}
