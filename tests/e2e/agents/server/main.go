// Command server is the smallest useful server on opamp-go, which `make bench` shows beside the operator.
// It answers every message, keeps nothing about an agent, and can offer one configuration.
package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"flag"
	"log"
	"net/http"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/open-telemetry/opamp-go/protobufs"
	"github.com/open-telemetry/opamp-go/server"
	"github.com/open-telemetry/opamp-go/server/types"
)

func main() {
	listen := flag.String("listen", "127.0.0.1:4320", "address and port for agents")
	offerSize := flag.Int("offer-size", 16_000, "bytes of the configuration that an agent gets after its description")
	flag.Parse()

	offer := newOffer(*offerSize)
	var isBusy atomic.Bool
	receive := func(_ context.Context, _ types.Connection, message *protobufs.AgentToServer) *protobufs.ServerToAgent {
		isBusy.Store(true)
		reply := &protobufs.ServerToAgent{InstanceUid: message.InstanceUid}
		if message.AgentDescription != nil {
			reply.RemoteConfig = offer
		}
		return reply
	}
	accept := func(*http.Request) types.ConnectionResponse {
		return types.ConnectionResponse{Accept: true, ConnectionCallbacks: types.ConnectionCallbacks{OnMessage: receive}}
	}
	settings := server.Settings{Callbacks: types.Callbacks{OnConnecting: accept}}
	if err := server.New(nil).Start(server.StartSettings{Settings: settings, ListenEndpoint: *listen}); err != nil {
		log.Fatal(err)
	}

	// Go returns garbage to the system only after minutes. It would count as the memory of idle agents.
	for range time.Tick(500 * time.Millisecond) {
		if !isBusy.Swap(false) {
			debug.FreeOSMemory()
		}
	}
}

func newOffer(size int) *protobufs.AgentRemoteConfig {
	body := bytes.Repeat([]byte("x"), size)
	hash := sha256.Sum256(body)
	files := map[string]*protobufs.AgentConfigFile{"base.yaml": {Body: body}}
	return &protobufs.AgentRemoteConfig{Config: &protobufs.AgentConfigMap{ConfigMap: files}, ConfigHash: hash[:]}
}
