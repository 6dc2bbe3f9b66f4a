// Command relay is a server on opamp-go that a test scripts. It prints what it receives, and sends what it is told.
// Both are lines of JSON: see event and command. It exits when its standard input ends.
//
// It is also the web server for packages, at /files/, and a backend for telemetry, at every other path.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"sync"

	"github.com/open-telemetry/opamp-go/protobufs"
	"github.com/open-telemetry/opamp-go/server"
	"github.com/open-telemetry/opamp-go/server/types"
	"google.golang.org/protobuf/proto"
)

// A command is a line of the standard input.
type command struct {
	// A ServerToAgent. It goes out on the newest WebSocket, or else as the next reply.
	Send []byte
	// What the server announces in its replies.
	Capabilities *uint64
	// The credentials that new connections need.
	Require *credentials
	// Closes the WebSocket.
	Disconnect bool
	// The next download stalls after this many bytes.
	StallAfter int
	// Breaks the connection of the download that stalls.
	BreakDownload bool
}

type credentials struct {
	Token       string
	Certificate bool
}

// An event is a line of the standard output.
type event struct {
	// Done: the server listens, or has carried out a command. Message: the body is an AgentToServer.
	// Refused: the credentials were wrong. Request: a download, or telemetry.
	Kind    string      `json:"kind"`
	Path    string      `json:"path,omitempty"`
	Headers http.Header `json:"headers,omitempty"`
	// The verified client certificate, in DER.
	Certificate []byte `json:"certificate,omitempty"`
	Body        []byte `json:"body,omitempty"`
}

type relay struct {
	mutex         sync.Mutex
	capabilities  uint64
	required      credentials
	webSocket     types.Connection
	replies       []*protobufs.ServerToAgent
	instanceUID   []byte
	stallAfter    int
	breakDownload chan struct{}
}

func main() {
	listen := flag.String("listen", "127.0.0.1:4320", "address and port")
	files := flag.String("files", ".", "the folder that /files/ serves")
	certificate := flag.String("certificate", "", "a file with the certificate and its key; turns TLS on")
	clientCA := flag.String("client-ca", "", "a file with the CA of client certificates")
	customCapability := flag.String("custom-capability", "dev.example.echo", "the custom capability of the server")
	flag.Parse()

	r := &relay{breakDownload: make(chan struct{}, 1)}
	opamp, connContext, err := server.New(nil).Attach(server.Settings{
		Callbacks:          types.Callbacks{OnConnecting: r.admit},
		CustomCapabilities: []string{*customCapability},
	})
	check(err)
	routes := http.NewServeMux()
	routes.HandleFunc("/v1/opamp", opamp)
	routes.Handle("/files/", r.stalling(http.StripPrefix("/files/", http.FileServer(http.Dir(*files)))))
	routes.HandleFunc("/", func(_ http.ResponseWriter, request *http.Request) {
		if body, err := io.ReadAll(request.Body); err == nil {
			report(describe("Request", request, body))
		}
	})

	listener, err := net.Listen("tcp", *listen)
	check(err)
	if *certificate != "" {
		listener = tls.NewListener(listener, tlsConfig(*certificate, *clientCA))
	}
	go func() { check((&http.Server{Handler: routes, ConnContext: connContext}).Serve(listener)) }()

	for commands := json.NewDecoder(os.Stdin); ; {
		report(event{Kind: "Done"})
		var next command
		err := commands.Decode(&next)
		if errors.Is(err, io.EOF) {
			return
		}
		check(err)
		r.carryOut(next)
	}
}

func tlsConfig(certificateFile, clientCAFile string) *tls.Config {
	certificate, err := tls.LoadX509KeyPair(certificateFile, certificateFile)
	check(err)
	clientCA, err := os.ReadFile(clientCAFile)
	check(err)
	clientCAs := x509.NewCertPool()
	clientCAs.AppendCertsFromPEM(clientCA)
	return &tls.Config{Certificates: []tls.Certificate{certificate}, ClientCAs: clientCAs, ClientAuth: tls.VerifyClientCertIfGiven}
}

func (r *relay) carryOut(c command) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	switch {
	case c.Capabilities != nil:
		r.capabilities = *c.Capabilities
	case c.Require != nil:
		r.required = *c.Require
	case c.Disconnect:
		if r.webSocket != nil {
			_ = r.webSocket.Disconnect()
			r.webSocket = nil
		}
	case c.StallAfter > 0:
		r.stallAfter = c.StallAfter
	case c.BreakDownload:
		r.breakDownload <- struct{}{}
	default:
		message := &protobufs.ServerToAgent{}
		check(proto.Unmarshal(c.Send, message))
		message.InstanceUid = r.instanceUID
		if r.webSocket == nil || r.webSocket.Send(context.Background(), message) != nil {
			r.replies = append(r.replies, message)
		}
	}
}

func (r *relay) admit(request *http.Request) types.ConnectionResponse {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	seen := describe("Refused", request, nil)
	lacksToken := r.required.Token != "" && request.Header.Get("Authorization") != "Bearer "+r.required.Token
	lacksCertificate := r.required.Certificate && seen.Certificate == nil
	if lacksToken || lacksCertificate {
		report(seen)
		return types.ConnectionResponse{HTTPStatusCode: http.StatusUnauthorized}
	}
	receive := func(_ context.Context, connection types.Connection, message *protobufs.AgentToServer) *protobufs.ServerToAgent {
		return r.receive(request, connection, message)
	}
	return types.ConnectionResponse{Accept: true, ConnectionCallbacks: types.ConnectionCallbacks{OnMessage: receive}}
}

func (r *relay) receive(request *http.Request, connection types.Connection, message *protobufs.AgentToServer) *protobufs.ServerToAgent {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	body, err := proto.Marshal(message)
	check(err)
	report(describe("Message", request, body))

	reply := &protobufs.ServerToAgent{}
	if message.AgentDisconnect != nil {
		if r.webSocket == connection {
			r.webSocket = nil
		}
		return reply
	}
	r.instanceUID = message.InstanceUid
	if request.Method == http.MethodGet {
		r.webSocket = connection
	}
	if len(r.replies) > 0 {
		reply, r.replies = r.replies[0], r.replies[1:]
	}
	reply.InstanceUid = message.InstanceUid
	if reply.Command == nil {
		reply.Capabilities = r.capabilities
	}
	return reply
}

// stalling reports each download, and lets it stall if the test has asked for that.
func (r *relay) stalling(files http.Handler) http.Handler {
	return http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		report(describe("Request", request, nil))
		r.mutex.Lock()
		if r.stallAfter > 0 {
			response = &stallingResponse{response, r.stallAfter, r.breakDownload}
			r.stallAfter = 0
		}
		r.mutex.Unlock()
		files.ServeHTTP(response, request)
	})
}

type stallingResponse struct {
	http.ResponseWriter
	left   int
	broken <-chan struct{}
}

func (s *stallingResponse) Write(bytes []byte) (int, error) {
	written, err := s.ResponseWriter.Write(bytes[:min(len(bytes), s.left)])
	if s.left -= written; s.left == 0 {
		_ = http.NewResponseController(s.ResponseWriter).Flush()
		<-s.broken
		panic(http.ErrAbortHandler)
	}
	return written, err
}

func describe(kind string, request *http.Request, body []byte) event {
	described := event{Kind: kind, Path: request.URL.Path, Headers: request.Header, Body: body}
	if request.TLS != nil && len(request.TLS.PeerCertificates) > 0 {
		described.Certificate = request.TLS.PeerCertificates[0].Raw
	}
	return described
}

// report needs no lock: the line is one write, and a file takes one write at a time.
func report(e event) {
	check(json.NewEncoder(os.Stdout).Encode(e))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
