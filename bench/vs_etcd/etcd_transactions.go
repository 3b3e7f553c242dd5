// The load of transactions on etcd, for bench/transactions.py. Each `put` compares two values and writes two,
// next to the key with the given number.
package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
)

type connection struct{ client *clientv3.Client }

func connect(addresses []string, turn int) (connection, error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: addresses, DialTimeout: 10 * time.Second})
	if err == nil { // The first call opens the connection, which must not be measured.
		_, err = client.Get(context.Background(), "connect")
	}
	return connection{client}, err
}

// This returns the same key for a number as shardkv_addons/benchmark/workload.py::bench_key.
func key(number int) string {
	mixed := uint64(number) * 0x9E3779B97F4A7C15 % (95 * 95)
	return fmt.Sprintf("%c%c/bench/%012d", 0x20+mixed/95, 0x20+mixed%95, number)
}

// The compared keys have the same values as in shardkv_addons/benchmark/workload.py::known_value.
func known(key string, size int) string { return strings.Repeat(key, size/len(key)+1)[:size] }

func (c connection) create(number int, value []byte) error {
	at := key(number)
	_, err := c.client.Txn(context.Background()).Then(
		clientv3.OpPut(at+"/a", known(at, len(value))), clientv3.OpPut(at+"/b", known(at, len(value))),
	).Commit()
	return err
}

func (c connection) put(number int, value []byte) error {
	at := key(number)
	seen := known(at, len(value))
	done, err := c.client.Txn(context.Background()).If(
		clientv3.Compare(clientv3.Value(at+"/a"), "=", seen), clientv3.Compare(clientv3.Value(at+"/b"), "=", seen),
	).Then(clientv3.OpPut(at+"/x", string(value)), clientv3.OpPut(at+"/y", string(value))).Commit()
	if err == nil && !done.Succeeded {
		err = errors.New("a value that nobody writes has changed")
	}
	return err
}

func (c connection) get(number int) error { return errors.New("not measured") }

func (c connection) stale(number int) error { return errors.New("not measured") }
