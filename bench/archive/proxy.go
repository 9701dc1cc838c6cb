// Command proxy makes a loopback S3 server as slow as a cloud bucket.
//
// It relays HTTP/1.1 over one upstream connection per client connection. Only message heads are parsed. Without TLS,
// bodies move between the sockets with splice(2), so the proxy takes little CPU time from the programs under test.
//
// It prints its port, then reads one JSON object of conditions per line from stdin. It responds to each with the
// traffic since the previous line, and exits when stdin closes.
package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// The server closes idle connections, so an upstream connection is replaced after this long without a request.
	maxUpstreamIdle = 10 * time.Second
	// A shorter delay is carried over to the next step, because a timer costs more than it corrects.
	minPacingDelay = 3 * time.Millisecond
	minStepBytes   = 16 << 10
	maxStepBytes   = 1 << 20
)

// conditions describe the simulated network. Zero turns a field off.
type conditions struct {
	LatencyMs  float64 `json:"latency_ms"`
	MBPerS     float64 `json:"mb_per_s"`
	StallEvery int     `json:"stall_every"`
	StallMs    float64 `json:"stall_ms"`
	// All downloads share this rate.
	TotalDownloadMBPerS float64 `json:"total_download_mb_per_s"`
}

type traffic struct {
	Requests        map[string]int `json:"requests"`
	UploadedBytes   int64          `json:"uploaded_bytes"`
	DownloadedBytes int64          `json:"downloaded_bytes"`
	PeakConcurrent  int            `json:"peak_concurrency"`
}

// network is the state that all connections share.
type network struct {
	sync.Mutex
	conditions conditions
	traffic    traffic
	inFlight   int
	// linkFree is the time until which the shared download rate is reserved.
	linkFree time.Time
}

// shareLink waits for a download's turn at the shared rate, and returns how much of step it may copy.
func (n *network) shareLink(step int64) int64 {
	n.Lock()
	bytesPerS := n.conditions.TotalDownloadMBPerS * 1e6
	if bytesPerS == 0 {
		n.Unlock()
		return step
	}
	step = min(step, minStepBytes)
	if earliest := time.Now().Add(-minPacingDelay); n.linkFree.Before(earliest) {
		n.linkFree = earliest
	}
	n.linkFree = n.linkFree.Add(time.Duration(float64(step) / bytesPerS * float64(time.Second)))
	due := n.linkFree
	n.Unlock()
	time.Sleep(time.Until(due))
	return step
}

// begin counts a request, and returns its delay and the rate limit of its bodies in bytes per second.
func (n *network) begin(kind string) (time.Duration, float64) {
	n.Lock()
	defer n.Unlock()
	n.traffic.Requests[kind]++
	n.inFlight++
	n.traffic.PeakConcurrent = max(n.traffic.PeakConcurrent, n.inFlight)
	delayMs := n.conditions.LatencyMs
	if every := n.conditions.StallEvery; kind == "GET" && every > 0 && n.traffic.Requests[kind]%every == 0 {
		delayMs += n.conditions.StallMs
	}
	return time.Duration(delayMs * float64(time.Millisecond)), n.conditions.MBPerS * 1e6
}

func (n *network) end() {
	n.Lock()
	defer n.Unlock()
	n.inFlight--
}

func (n *network) countBytes(uploaded bool, size int64) {
	n.Lock()
	defer n.Unlock()
	if uploaded {
		n.traffic.UploadedBytes += size
	} else {
		n.traffic.DownloadedBytes += size
	}
}

// reset applies new conditions and returns the traffic under the previous ones.
func (n *network) reset(next conditions) traffic {
	n.Lock()
	defer n.Unlock()
	previous := n.traffic
	n.conditions, n.traffic = next, traffic{Requests: map[string]int{}}
	return previous
}

// head is the start line and the headers of a request or response.
type head struct {
	raw                             []byte
	startLine                       []string
	length                          int64
	chunked, expectsContinue, close bool
}

// peer is one side of a relayed connection.
type peer struct {
	net.Conn
	reader *bufio.Reader
}

func newPeer(conn net.Conn) *peer { return &peer{conn, bufio.NewReader(conn)} }

func (p *peer) readHead() (head, error) {
	var h head
	for {
		line, err := p.reader.ReadBytes('\n')
		if err != nil {
			return h, err
		}
		h.raw = append(h.raw, line...)
		text := string(bytes.TrimSpace(line))
		if h.startLine == nil {
			if h.startLine = strings.Fields(text); len(h.startLine) < 2 {
				return h, fmt.Errorf("invalid start line %q", text)
			}
			continue
		}
		if text == "" {
			return h, nil
		}
		name, value, _ := strings.Cut(strings.ToLower(text), ":")
		switch value = strings.TrimSpace(value); name {
		case "content-length":
			if h.length, err = strconv.ParseInt(value, 10, 64); err != nil {
				return h, err
			}
		case "transfer-encoding":
			h.chunked = value == "chunked"
		case "expect":
			h.expectsContinue = value == "100-continue"
		case "connection":
			h.close = value == "close"
		}
	}
}

// bodyRelay copies one message body at a limited rate.
type bodyRelay struct {
	network     *network
	from, to    *peer
	upload      bool
	bytesPerS   float64
	started     time.Time
	copiedBytes int64
}

func (b bodyRelay) run(h head) error {
	b.started = time.Now()
	if !h.chunked {
		return b.copyBytes(h.length)
	}
	for {
		line, err := b.copyLine()
		if err != nil {
			return err
		}
		digits, _, _ := strings.Cut(line, ";")
		size, err := strconv.ParseInt(digits, 16, 64)
		if err != nil {
			return err
		}
		if size == 0 {
			for line != "" && err == nil { // the trailers end with an empty line
				line, err = b.copyLine()
			}
			return err
		}
		if err := b.copyBytes(size + int64(len("\r\n"))); err != nil {
			return err
		}
	}
}

func (b *bodyRelay) copyLine() (string, error) {
	line, err := b.from.reader.ReadBytes('\n')
	if err == nil {
		_, err = b.to.Write(line)
	}
	return string(bytes.TrimSpace(line)), err
}

func (b *bodyRelay) copyBytes(remaining int64) error {
	for remaining > 0 {
		step := min(remaining, maxStepBytes)
		if b.bytesPerS > 0 {
			step = min(step, max(minStepBytes, int64(b.bytesPerS/150)))
			due := time.Duration(float64(b.copiedBytes+step) / b.bytesPerS * float64(time.Second))
			if delay := due - time.Since(b.started); delay >= minPacingDelay {
				time.Sleep(delay)
			}
		}
		var source io.Reader = b.from.Conn
		if buffered := int64(b.from.reader.Buffered()); buffered > 0 {
			source, step = b.from.reader, min(step, buffered)
		}
		if !b.upload {
			step = b.network.shareLink(step)
		}
		copied, err := io.CopyN(b.to.Conn, source, step)
		b.network.countBytes(b.upload, copied)
		if err != nil {
			return err
		}
		b.copiedBytes += copied
		remaining -= copied
	}
	return nil
}

func requestKind(request head) string {
	method := request.startLine[0]
	_, query, _ := strings.Cut(request.startLine[1], "?")
	if method == "GET" && (strings.Contains(query, "list-type=") || strings.Contains(query, "prefix=")) {
		return "LIST"
	}
	return method
}

// exchange relays one request and its response, and reports whether the connections can be used again.
func (n *network) exchange(client, server *peer, request head) bool {
	delay, bytesPerS := n.begin(requestKind(request))
	defer n.end()
	time.Sleep(delay)
	if _, err := server.Write(request.raw); err != nil {
		return false
	}
	upload := bodyRelay{network: n, from: client, to: server, upload: true, bytesPerS: bytesPerS}
	bodySent := !request.expectsContinue
	if bodySent && upload.run(request) != nil {
		return false
	}
	for {
		response, err := server.readHead()
		if err != nil {
			return false
		}
		if _, err := client.Write(response.raw); err != nil {
			return false
		}
		status := response.startLine[1]
		if status == "100" {
			if !bodySent && upload.run(request) != nil {
				return false
			}
			bodySent = true
			continue
		}
		download := bodyRelay{network: n, from: server, to: client, bytesPerS: bytesPerS}
		hasBody := request.startLine[0] != "HEAD" && status != "204" && status != "304"
		if hasBody && download.run(response) != nil {
			return false
		}
		return (bodySent || request.length == 0 && !request.chunked) && !request.close && !response.close
	}
}

func (n *network) serve(client *peer, upstream string) {
	defer client.Close()
	var server *peer
	var lastUsed time.Time
	closeServer := func() {
		if server != nil {
			server.Close()
		}
	}
	defer closeServer()
	for {
		request, err := client.readHead()
		if err != nil {
			return
		}
		if time.Since(lastUsed) > maxUpstreamIdle {
			closeServer()
			conn, err := net.Dial("tcp", upstream)
			if err != nil {
				log.Print(err)
				return
			}
			server = newPeer(conn)
		}
		if !n.exchange(client, server, request) {
			return
		}
		lastUsed = time.Now()
	}
}

func main() {
	upstream := flag.String("upstream", "", "host:port of the S3 server")
	certificate := flag.String("certificate", "", "PEM certificate; enables TLS")
	key := flag.String("key", "", "PEM key of the certificate")
	flag.Parse()

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	if *certificate != "" {
		pair, err := tls.LoadX509KeyPair(*certificate, *key)
		if err != nil {
			log.Fatal(err)
		}
		listener = tls.NewListener(listener, &tls.Config{Certificates: []tls.Certificate{pair}})
	}
	shared := &network{}
	shared.reset(conditions{})
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				log.Fatal(err)
			}
			go shared.serve(newPeer(conn), *upstream)
		}
	}()

	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	commands, responses := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var next conditions
		if commands.Decode(&next) != nil || responses.Encode(shared.reset(next)) != nil {
			return
		}
	}
}
