// Command bucket serves the pack files of generate.py as one S3 bucket, on loopback and without authentication.
//
// It has the requests that reading, verifying and indexing need, and answers all others with 501. Listings have the
// fields and the page size of S3's. Writes stay in memory, so the files never change.
//
// It prints its port, and exits when stdin closes.
package main

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"encoding/xml"
	"fmt"
	"hash/crc32"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	pageKeys       = 1000
	metadataPrefix = "x-amz-meta-"
	checksumHeader = "x-amz-checksum-crc32c"
)

// object is a line of a .jsonl file, and the data that it describes.
type object struct {
	Key            string
	Position, Size int
	CRC            uint32
	Metadata       map[string]string
	data           []byte
	modified       time.Time
}

func (o *object) etag() string { return fmt.Sprintf(`"%08x%024x"`, o.CRC, len(o.data)) }

func (o *object) checksum() string {
	return base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, o.CRC))
}

type bucket struct {
	sync.RWMutex
	objects []*object // sorted by key
}

// find returns the position of the first object at or after key, and whether it has that key.
func (b *bucket) find(key string) (int, bool) {
	return slices.BinarySearchFunc(b.objects, key, func(o *object, key string) int { return strings.Compare(o.Key, key) })
}

func (b *bucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	_, key, _ := strings.Cut(r.URL.Path[1:], "/")
	query := r.URL.Query()
	isObject := key != "" && len(query) == 0
	switch {
	case isObject && (r.Method == "GET" || r.Method == "HEAD"):
		b.get(w, r, key)
	case isObject && r.Method == "PUT":
		b.put(w, r, key)
	case isObject && r.Method == "DELETE":
		b.remove(key)
		w.WriteHeader(http.StatusNoContent)
	case r.Method == "POST" && query.Has("delete"):
		var request struct {
			Keys []string `xml:"Object>Key"`
		}
		if xml.NewDecoder(r.Body).Decode(&request) != nil {
			fail(w, http.StatusBadRequest, "MalformedXML")
			return
		}
		b.remove(request.Keys...)
		fmt.Fprint(w, "<DeleteResult/>")
	case r.Method == "GET" && query.Has("list-type"):
		w.Write(b.list(query))
	default:
		fail(w, http.StatusNotImplemented, "NotImplemented")
	}
}

func fail(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
}

func (b *bucket) get(w http.ResponseWriter, r *http.Request, key string) {
	b.RLock()
	at, found := b.find(key)
	if !found {
		b.RUnlock()
		fail(w, http.StatusNotFound, "NoSuchKey")
		return
	}
	o := b.objects[at]
	b.RUnlock()
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("ETag", o.etag())
	if r.Header.Get("x-amz-checksum-mode") != "" && r.Header.Get("Range") == "" {
		w.Header().Set(checksumHeader, o.checksum())
	}
	for name, value := range o.Metadata {
		w.Header().Set(metadataPrefix+name, value)
	}
	http.ServeContent(w, r, "", o.modified, bytes.NewReader(o.data))
}

func (b *bucket) put(w http.ResponseWriter, r *http.Request, key string) {
	data, err := io.ReadAll(r.Body)
	crc := crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli))
	o := &object{Key: key, CRC: crc, Metadata: map[string]string{}, data: data, modified: time.Now()}
	for header, values := range r.Header {
		if name, found := strings.CutPrefix(strings.ToLower(header), metadataPrefix); found {
			o.Metadata[name] = values[0]
		}
	}
	if sent := r.Header.Get(checksumHeader); err != nil || sent != "" && sent != o.checksum() {
		fail(w, http.StatusBadRequest, "BadDigest")
		return
	}
	b.Lock()
	defer b.Unlock()
	at, found := b.find(key)
	etag := r.Header.Get("If-Match")
	if found && r.Header.Get("If-None-Match") != "" || etag != "" && (!found || etag != b.objects[at].etag()) {
		fail(w, http.StatusPreconditionFailed, "PreconditionFailed")
		return
	}
	if found {
		b.objects[at] = o
	} else {
		b.objects = slices.Insert(b.objects, at, o)
	}
	w.Header().Set("ETag", o.etag())
	w.Header().Set(checksumHeader, o.checksum())
}

func (b *bucket) remove(keys ...string) {
	b.Lock()
	defer b.Unlock()
	for _, key := range keys {
		if at, found := b.find(key); found {
			b.objects = slices.Delete(b.objects, at, at+1)
		}
	}
}

// list returns a page of ListObjectsV2. tierd's keys need no escaping, and the continuation token is the next key.
func (b *bucket) list(query url.Values) []byte {
	prefix, delimiter, limit := query.Get("prefix"), query.Get("delimiter"), pageKeys
	if requested, err := strconv.Atoi(query.Get("max-keys")); err == nil {
		limit = min(limit, requested)
	}
	b.RLock()
	defer b.RUnlock()
	at, _ := b.find(max(prefix, query.Get("start-after")+"\x00", query.Get("continuation-token")))
	hasMore := func() bool { return at < len(b.objects) && strings.HasPrefix(b.objects[at].Key, prefix) }
	page, count := []byte("<ListBucketResult>"), 0
	for ; count < limit && hasMore(); count++ {
		o := b.objects[at]
		if name, _, found := strings.Cut(o.Key[len(prefix):], delimiter); found && delimiter != "" {
			page = fmt.Appendf(page, "<CommonPrefixes><Prefix>%s</Prefix></CommonPrefixes>", prefix+name+delimiter)
			at, _ = b.find(prefix + name + delimiter + "\xff")
			continue
		}
		page = fmt.Appendf(page, "<Contents><Key>%s</Key><LastModified>%s</LastModified><ETag>&quot;%s&quot;</ETag>"+
			"<ChecksumAlgorithm>CRC32C</ChecksumAlgorithm><ChecksumType>FULL_OBJECT</ChecksumType>"+
			"<Size>%d</Size><StorageClass>STANDARD</StorageClass></Contents>",
			o.Key, o.modified.UTC().Format("2006-01-02T15:04:05.000Z"), strings.Trim(o.etag(), `"`), len(o.data))
		at++
	}
	if hasMore() {
		page = fmt.Appendf(page, "<NextContinuationToken>%s</NextContinuationToken>", b.objects[at].Key)
	}
	return fmt.Appendf(page, "<KeyCount>%d</KeyCount><IsTruncated>%t</IsTruncated></ListBucketResult>", count, hasMore())
}

// load adds the objects of one pack file.
func (b *bucket) load(stem string) {
	pack := must(os.Open(stem + ".pack"))
	info := must(pack.Stat())
	data := must(syscall.Mmap(int(pack.Fd()), 0, int(info.Size()), syscall.PROT_READ, syscall.MAP_SHARED))
	table := json.NewDecoder(bufio.NewReader(must(os.Open(stem + ".jsonl"))))
	for table.More() {
		o := &object{modified: info.ModTime().Truncate(time.Second)}
		must(o, table.Decode(o))
		o.data = data[o.Position : o.Position+o.Size]
		b.objects = append(b.objects, o)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	b := &bucket{}
	for _, path := range must(filepath.Glob(filepath.Join(os.Args[1], "*.pack"))) {
		b.load(strings.TrimSuffix(path, ".pack"))
	}
	slices.SortFunc(b.objects, func(x, y *object) int { return strings.Compare(x.Key, y.Key) })
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go http.Serve(listener, b)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	io.Copy(io.Discard, os.Stdin)
}
