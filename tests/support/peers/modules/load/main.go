// Sends one load of `make bench` with etcd's Go client, over TLS and with a deadline on each call.
//
// When the load is steady, the program prints an empty line. After -seconds, it prints what has
// completed since then as a line of JSON. The caller reads the servers' clocks at both lines.
// SSL_CERT_FILE names the authority of the server's certificate.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	deadline = 5 * time.Second
	warmUp   = 500 * time.Millisecond
	leaseTTL = 10 * time.Second
	pageKeys = 10
	// The keys of a transaction, which is etcd's limit. An operation of a watch has as many events.
	batchKeys = 128
)

var (
	endpoint    = flag.String("endpoint", "", "HOST:PORT")
	callers     = flag.Int("callers", 1, "each waits for its answer before its next call")
	connections = flag.Int("connections", 1, "the callers share these")
	prefix      = flag.String("prefix", "", "of the keys, which must exist")
	seconds     = flag.Float64("seconds", 3, "how long to measure")

	running, stop = context.WithCancel(context.Background())

	// The keys as they were at the start. Puts write the same values again.
	stored *clientv3.GetResponse
)

// A load prepares one caller, and returns the operation that this caller repeats.
type load func(client *clientv3.Client, caller int) operation
type operation func(ctx context.Context) error

var loads = map[string]load{
	"put": puts, "compare": compareAndPut, "get": gets, "mixed": mostlyGets,
	"range": ranges, "renew": renewals, "lock": lock, "batch": batches, "replay": replays,
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func anyKey() (key, value string) {
	kv := stored.Kvs[rand.N(len(stored.Kvs))]
	return string(kv.Key), string(kv.Value)
}

func puts(client *clientv3.Client, _ int) operation {
	return func(ctx context.Context) error {
		_, err := client.Do(ctx, put())
		return err
	}
}

func put() clientv3.Op {
	key, value := anyKey()
	return clientv3.OpPut(key, value)
}

func batches(client *clientv3.Client, _ int) operation {
	return func(ctx context.Context) error {
		var steps []clientv3.Op
		for _, kv := range stored.Kvs[rand.N(len(stored.Kvs)-batchKeys):][:batchKeys] {
			steps = append(steps, clientv3.OpPut(string(kv.Key), string(kv.Value)))
		}
		_, err := client.Txn(ctx).Then(steps...).Commit()
		return err
	}
}

// A watch reads the events that have created the keys, again and again. Nobody may write them.
func replays(client *clientv3.Client, _ int) operation {
	first := stored.Header.Revision
	for _, kv := range stored.Kvs {
		first = min(first, kv.CreateRevision)
	}
	var responses clientv3.WatchChan
	cancel := func() {}
	missing, uncounted := 0, 0
	return func(context.Context) error {
		for uncounted < batchKeys && running.Err() == nil {
			if missing == 0 {
				cancel()
				var ctx context.Context
				ctx, cancel = context.WithCancel(running)
				responses = client.Watch(ctx, *prefix, clientv3.WithPrefix(), clientv3.WithRev(first))
				missing = len(stored.Kvs)
			}
			response := <-responses
			if response.Err() != nil && running.Err() == nil {
				return response.Err()
			}
			missing -= len(response.Events)
			uncounted += len(response.Events)
		}
		uncounted -= batchKeys
		return nil
	}
}

// Kubernetes updates an object like this. Each caller has its own keys, so no comparison may fail.
func compareAndPut(client *clientv3.Client, caller int) operation {
	share := len(stored.Kvs) / *callers
	return func(ctx context.Context) error {
		kv := stored.Kvs[caller*share+rand.N(share)]
		key := string(kv.Key)
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", kv.ModRevision)
		update := clientv3.OpPut(key, string(kv.Value))
		answer, err := client.Txn(ctx).If(unchanged).Then(update).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		if !answer.Succeeded {
			return fmt.Errorf("%s is not at revision %d", key, kv.ModRevision)
		}
		kv.ModRevision = answer.Header.Revision
		return nil
	}
}

func mostlyGets(client *clientv3.Client, caller int) operation {
	write := puts(client, caller)
	read := gets(client, caller)
	return func(ctx context.Context) error {
		if rand.N(10) == 0 {
			return write(ctx)
		}
		return read(ctx)
	}
}

func gets(client *clientv3.Client, _ int) operation {
	return func(ctx context.Context) error {
		key, value := anyKey()
		answer, err := client.Get(ctx, key)
		if err == nil && (answer.Count != 1 || string(answer.Kvs[0].Value) != value) {
			return fmt.Errorf("%s has the wrong value", key)
		}
		return err
	}
}

// Four of five transactions read the first keys and count all of them. The others put a key.
func ranges(client *clientv3.Client, _ int) operation {
	read := clientv3.OpGet(*prefix, clientv3.WithPrefix(), clientv3.WithLimit(pageKeys))
	return func(ctx context.Context) error {
		step := read
		if rand.N(5) == 0 {
			step = put()
		}
		answer, err := client.Txn(ctx).Then(step).Commit()
		if err != nil || step.IsPut() {
			return err
		}
		page := answer.Responses[0].GetResponseRange()
		if len(page.Kvs) != pageKeys || page.Count != stored.Count {
			return fmt.Errorf("a range has %d of %d keys", len(page.Kvs), page.Count)
		}
		return nil
	}
}

// The client renews a lease after a third of its time. An operation waits for the next renewal.
func renewals(client *clientv3.Client, caller int) operation {
	// Independent programs do not renew in step. A client sends its renewals twice a second,
	// counted from its first lease, so both the clients and their leases are spread out.
	time.Sleep(time.Second / 2 * time.Duration(caller%*connections) / time.Duration(*connections))
	time.Sleep(leaseTTL / 3 * time.Duration(caller) / time.Duration(*callers))
	lease := must(client.Grant(client.Ctx(), int64(leaseTTL.Seconds())))
	renewed := must(client.KeepAlive(running, lease.ID))
	return func(context.Context) error {
		if _, isAlive := <-renewed; !isAlive && running.Err() == nil {
			return errors.New("a lease was lost")
		}
		return nil
	}
}

func lock(client *clientv3.Client, _ int) operation {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(client)), "/lock")
	return func(ctx context.Context) error {
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	}
}

// The operations that have completed.
type tally struct {
	sync.Mutex
	latencies []time.Duration
	failed    int
}

// A caller stops at its first error, so that failing calls cannot spin.
func (t *tally) repeat(call operation) {
	for err := error(nil); err == nil && running.Err() == nil; {
		began := time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), deadline)
		err = call(ctx)
		cancel()
		t.Lock()
		if err == nil {
			t.latencies = append(t.latencies, time.Since(began))
		} else if t.failed++; t.failed == 1 {
			log.Print(err)
		}
		t.Unlock()
	}
}

// Returns the latencies since the last call, and all failures since the start.
func (t *tally) take() (latencies []time.Duration, failed int) {
	t.Lock()
	defer t.Unlock()
	latencies, t.latencies = t.latencies, nil
	return latencies, t.failed
}

func report(latencies []time.Duration, failed int) {
	slices.Sort(latencies)
	result := map[string]any{"operations": len(latencies), "failed": failed}
	if count := len(latencies); count > 0 {
		result["p50_ms"] = float64(latencies[count/2].Microseconds()) / 1000
		result["p99_ms"] = float64(latencies[count*99/100].Microseconds()) / 1000
	}
	fmt.Println(string(must(json.Marshal(result))))
}

// Leases that expired later would add to the cost of the next load.
func revokeLeases(client *clientv3.Client) {
	var revoked sync.WaitGroup
	for some := range slices.Chunk(must(client.Leases(client.Ctx())).Leases, 20) {
		revoked.Add(1)
		go func() {
			defer revoked.Done()
			for _, lease := range some {
				// A lease can expire before its turn.
				answer, err := client.Revoke(client.Ctx(), lease.ID)
				if !errors.Is(err, rpctypes.ErrLeaseNotFound) {
					must(answer, err)
				}
			}
		}()
	}
	revoked.Wait()
}

func main() {
	flag.Parse()
	prepare, isKnown := loads[flag.Arg(0)]
	if !isKnown {
		log.Fatalf("unknown load %q", flag.Arg(0))
	}
	duration := time.Duration(*seconds * float64(time.Second))
	time.AfterFunc(duration+time.Minute, func() { log.Fatal("the store does not answer") })

	clients := make([]*clientv3.Client, *connections)
	for number := range clients {
		config := clientv3.Config{Endpoints: []string{"https://" + *endpoint}, TLS: &tls.Config{}}
		clients[number] = must(clientv3.New(config))
		must(clients[number].Get(running, *prefix))
	}
	stored = must(clients[0].Get(running, *prefix, clientv3.WithPrefix()))

	var done tally
	var prepared, ended sync.WaitGroup
	prepared.Add(*callers)
	ended.Add(*callers)
	for caller := range *callers {
		go func() {
			defer ended.Done()
			call := prepare(clients[caller%len(clients)], caller)
			prepared.Done()
			done.repeat(call)
		}()
	}
	prepared.Wait()
	time.Sleep(warmUp)
	done.take()
	fmt.Println()
	time.Sleep(duration)
	report(done.take())
	stop()
	ended.Wait()
	revokeLeases(clients[0])
}
