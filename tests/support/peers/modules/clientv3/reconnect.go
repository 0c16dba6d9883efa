package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// reconnect loses its connection to the first gateway, and continues on the second one. After it
// has printed "stop the members", it waits for a line of input.
func reconnect(first, second string) {
	var connection atomic.Value
	dial := func(context.Context, string) (net.Conn, error) {
		address := first
		if connection.Load() != nil {
			address = second
		}
		opened, err := net.Dial("tcp", address)
		must(err)
		connection.Store(opened)
		return opened, nil
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{first}, Username: "root", Password: "root",
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
	})
	must(err)
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	put := func() int64 {
		done, err := client.Put(ctx, "k", "")
		must(err)
		return done.Header.Revision
	}
	start := put()
	running := client.Watch(ctx, "k", clientv3.WithRev(start))
	future := client.Watch(ctx, "k", clientv3.WithRev(start+2))
	check("a watch gets a past event", nextRevision(running) == start)
	must(client.RequestProgress(ctx))
	lease, err := client.Grant(ctx, 6)
	must(err)
	renewals, err := client.KeepAlive(ctx, lease.ID)
	must(err)
	<-renewals

	must(connection.Load().(net.Conn).Close())
	check("the lease is renewed on the other gateway", <-renewals != nil)
	one, two := put(), put()
	check("no event is lost or repeated", nextRevision(running) == one && nextRevision(running) == two)
	check("a watch from a future revision begins there", nextRevision(future) == two)
	_, err = client.Compact(ctx, two)
	must(err)
	ended := <-client.Watch(ctx, "k", clientv3.WithRev(one))
	check("ErrCompacted", errors.Is(ended.Err(), rpctypes.ErrCompacted))

	fmt.Println("stop the members")
	fmt.Scanln()
	_, err = client.Put(ctx, "k", "")
	check("ErrTimeout", errors.Is(err, rpctypes.ErrTimeout))
}

func nextRevision(watch clientv3.WatchChan) int64 {
	for response := range watch {
		if len(response.Events) > 0 {
			return response.Events[0].Kv.ModRevision
		}
	}
	return 0
}
