package main

import (
	"errors"
	"strings"

	"github.com/open-telemetry/opamp-go/client"
	"github.com/open-telemetry/opamp-go/client/types"
	"github.com/open-telemetry/opamp-go/protobufs"
)

// The capabilities of the two examples in the specification.
const (
	pause     = "io.opentelemetry.pause"
	discovery = "io.opentelemetry.discovery"
)

func (a *agent) announceCustomCapabilities(c client.OpAMPClient) error {
	if a.options.custom == "" {
		return nil
	}
	return c.SetCustomCapabilities(&protobufs.CustomCapabilities{Capabilities: strings.Split(a.options.custom, ",")})
}

// receivedCustom answers pause with a status. After resume, it searches for services and reports them in a status.
func (a *agent) receivedCustom(message *protobufs.CustomMessage) {
	switch message.GetType() {
	case "pause", "available_services":
		go a.sendCustom(&protobufs.CustomMessage{Capability: pause, Type: "status", Data: message.Data})
	case "resume":
		go a.sendCustom(&protobufs.CustomMessage{Capability: discovery, Type: "find_services"})
	}
}

// sendCustom waits for the previous message, because the library holds only one.
func (a *agent) sendCustom(message *protobufs.CustomMessage) {
	err := a.withClient(func(c client.OpAMPClient) error {
		for {
			sent, err := c.SendCustomMessage(message)
			if !errors.Is(err, types.ErrCustomMessagePending) {
				return err
			}
			<-sent
		}
	})
	if err != nil {
		a.reports.event(a, "problem", fields{"error": err.Error()})
	}
}
