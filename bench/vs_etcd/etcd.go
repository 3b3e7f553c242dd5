// The load on etcd, through its own client. Gets are linearizable unless they request "serializable".
package main

import (
	"context"
	"fmt"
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

func (c connection) create(number int, value []byte) error { return c.put(number, value) }

func (c connection) put(number int, value []byte) error {
	_, err := c.client.Put(context.Background(), key(number), string(value))
	return err
}

func (c connection) get(number int) error {
	_, err := c.client.Get(context.Background(), key(number))
	return err
}

func (c connection) stale(number int) error {
	_, err := c.client.Get(context.Background(), key(number), clientv3.WithSerializable())
	return err
}
