// A tour of FirnDB's gRPC API. docs/guides/grpc.md shows how to build it.
//
// Usage: app HOST:PORT[,HOST:PORT...]
package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log"
	mathrand "math/rand"
	"os"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "example.com/app/firnv1"
)

const (
	// It must stay below the ten minutes for which the store remembers an idempotency key.
	tourTimeout    = time.Minute
	attemptTimeout = 5 * time.Second
	retryPause     = 200 * time.Millisecond
	keyBytes       = 16
)

var users = &pb.KeyRange{Prefix: []byte("user/")}

// connect spreads calls over the nodes that are up. Any node serves any call.
func connect(addresses []string) (*grpc.ClientConn, error) {
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("firn")
	nodes.InitialState(state)
	roundRobin := grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`)
	// The target becomes the authority of each request, so it must be a name or an address that the nodes accept.
	return grpc.Dial("firn:///"+addresses[0], grpc.WithResolvers(nodes), roundRobin, grpc.WithInsecure())
}

// retry repeats a call while its node is down, silent, overloaded or has no leader. A write needs an idempotency key.
func retry(ctx context.Context, call func(context.Context) error) error {
	for {
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := call(attempt)
		cancel()
		pause, mayPass := pauseAfter(status.Convert(err))
		if !mayPass {
			return err
		}
		// The random part keeps clients that were refused together from returning together.
		pause += time.Duration(mathrand.Int63n(int64(pause)))
		select {
		case <-ctx.Done():
			return err
		case <-time.After(pause):
		}
	}
}

// pauseAfter returns the time until the next attempt, and whether that attempt may end differently.
func pauseAfter(failure *status.Status) (time.Duration, bool) {
	switch failure.Code() {
	case codes.Unavailable, codes.DeadlineExceeded:
		return retryPause, true
	case codes.ResourceExhausted:
		// An overload or a rate limit names a delay. A message that is too large does not.
		for _, detail := range failure.Details() {
			if info, ok := detail.(*errdetails.RetryInfo); ok {
				return retryPause + info.RetryDelay.AsDuration(), true
			}
		}
	}
	return 0, false
}

// withIdempotencyKey returns the context for one write. However often that is sent, it is applied once.
func withIdempotencyKey(ctx context.Context) context.Context {
	key := make([]byte, keyBytes)
	_, err := rand.Read(key)
	check(err)
	return metadata.AppendToOutgoingContext(ctx, "idempotency-key", hex.EncodeToString(key))
}

func put(ctx context.Context, kv pb.KVClient, key, value string) (version uint64, err error) {
	err = retry(ctx, func(ctx context.Context) error {
		reply, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
		version = reply.GetVersion()
		return err
	})
	return version, err
}

// get fails with codes.NotFound if the key does not exist.
func get(ctx context.Context, kv pb.KVClient, key string) (reply *pb.GetResponse, err error) {
	err = retry(ctx, func(ctx context.Context) error {
		reply, err = kv.Get(ctx, &pb.GetRequest{Key: []byte(key)})
		return err
	})
	return reply, err
}

func putOp(key, value string, condition *pb.Condition) *pb.BatchRequest_Op {
	put := &pb.BatchRequest_Put{Key: []byte(key), Value: []byte(value)}
	return &pb.BatchRequest_Op{Kind: &pb.BatchRequest_Op_Put{Put: put}, Condition: condition}
}

// batch applies all operations or none. It fails with codes.FailedPrecondition if a condition does not hold.
func batch(ctx context.Context, kv pb.KVClient, ops ...*pb.BatchRequest_Op) error {
	return retry(ctx, func(ctx context.Context) error {
		_, err := kv.Batch(ctx, &pb.BatchRequest{Ops: ops})
		return err
	})
}

// readRange returns one snapshot, and the token from which a watch continues it.
func readRange(ctx context.Context, kv pb.KVClient, keys *pb.KeyRange) (entries []*pb.Entry, token string, err error) {
	err = retry(ctx, func(ctx context.Context) error {
		entries = nil
		stream, err := kv.Range(ctx, &pb.RangeRequest{Range: keys, Snapshot: true})
		for err == nil {
			var chunk *pb.RangeResponse
			if chunk, err = stream.Recv(); err == nil {
				entries = append(entries, chunk.Entries...)
				token = chunk.WatchToken
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})
	return entries, token, err
}

// firstChange waits for the first change after a token.
func firstChange(ctx context.Context, kv pb.KVClient, keys *pb.KeyRange, token string) (*pb.WatchEvent, error) {
	var reply *pb.WatchResponse
	err := retry(ctx, func(ctx context.Context) error {
		stream, err := kv.Watch(ctx, &pb.WatchRequest{Range: keys, Token: token})
		// A message without events is a heartbeat.
		for err == nil && len(reply.GetEvents()) == 0 {
			reply, err = stream.Recv()
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return reply.Events[0], nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: app HOST:PORT[,HOST:PORT...]")
	}
	connection, err := connect(strings.Split(os.Args[1], ","))
	check(err)
	defer connection.Close()
	kv := pb.NewKVClient(connection)
	ctx, cancel := context.WithTimeout(context.Background(), tourTimeout)
	defer cancel()

	once := withIdempotencyKey(ctx)
	version, err := put(once, kv, "user/1", "Ada")
	check(err)
	repeated, err := put(once, kv, "user/1", "Ada")
	check(err)
	fmt.Println("put twice, applied once:", repeated == version)

	user, err := get(ctx, kv, "user/1")
	check(err)
	fmt.Printf("get: %s\n", user.Value)

	unchanged := &pb.Condition{Kind: &pb.Condition_Version{Version: user.Version}}
	check(batch(withIdempotencyKey(ctx), kv, putOp("user/1", "Ada L.", unchanged), putOp("user/2", "Grace", nil)))

	entries, token, err := readRange(ctx, kv, users)
	check(err)
	for _, entry := range entries {
		fmt.Printf("range: %s %s\n", entry.Key, entry.Value)
	}

	_, err = put(withIdempotencyKey(ctx), kv, "user/3", "Edsger")
	check(err)
	change, err := firstChange(ctx, kv, users, token)
	check(err)
	fmt.Printf("watch: %s %s\n", change.GetPut().GetKey(), change.GetPut().GetValue())
}
