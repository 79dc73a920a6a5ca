// Turns the text of a setting into the type that a library wants.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding"
	"encoding/json"
	"net/url"
	"os"
	"reflect"
	"strings"
	"time"

	"tidelog/clients/judge"
)

// settings has the arguments of the commands that open a client.
type settings struct {
	addresses []string
	name      string
	argument  string // a producer's kind, or a consumer's group
	values    map[string]string
	reporter
}

// parsers has a function for each type that can't be read as a duration, a text or JSON.
var parsers = map[reflect.Type]func(string) any{}

func parser[T any](parse func(string) T) {
	parsers[reflect.TypeFor[T]()] = func(text string) any { return parse(text) }
}

func choice[T any](values map[string]T) {
	parser(func(text string) T {
		value, isKnown := values[text]
		judge.Check(isKnown, "unknown value %s", text)
		return value
	})
}

func init() {
	parser(func(text string) string { return text })
	parser(func(text string) time.Duration { return must(time.ParseDuration(text)) })
	parser(func(authority string) *tls.Config {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(authority)))
		return config
	})
}

func parseSettings(words []string, reports reporter) settings {
	values := map[string]string{}
	for _, setting := range words[4:] {
		key, value, _ := strings.Cut(setting, "=")
		values[key] = must(url.PathUnescape(value))
	}
	return settings{strings.Split(words[1], ","), words[2], words[3], values, reports}
}

func parse(text string, wanted reflect.Type) reflect.Value {
	if parse, isSpecial := parsers[wanted]; isSpecial {
		return reflect.ValueOf(parse(text))
	}
	value := reflect.New(wanted)
	if named, hasNames := value.Interface().(encoding.TextUnmarshaler); hasNames {
		judge.Must(named.UnmarshalText([]byte(text)))
	} else {
		judge.Must(json.Unmarshal([]byte(text), value.Interface()))
	}
	return value.Elem()
}

// apply sets the fields of a struct whose paths, such as Net.ReadTimeout, follow the prefix.
func (s settings) apply(prefix string, target any) {
	for key, text := range s.values {
		if path, isWanted := strings.CutPrefix(key, prefix); isWanted {
			field := reflect.ValueOf(target).Elem()
			for name := range strings.SplitSeq(path, ".") {
				field = field.FieldByName(name)
			}
			field.Set(parse(text, field.Type()))
		}
	}
}

// fieldPaths lists what `apply` can set.
func fieldPaths(prefix string, of reflect.Type) (paths []string) {
	for _, field := range reflect.VisibleFields(of) {
		if field.Type.Kind() == reflect.Struct && field.Type.Name() == "" {
			paths = append(paths, fieldPaths(prefix+field.Name+".", field.Type)...)
		} else if field.IsExported() {
			paths = append(paths, prefix+field.Name)
		}
	}
	return paths
}

func must[T any](value T, err error) T {
	judge.Must(err)
	return value
}
