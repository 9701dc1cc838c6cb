// Command bucket serves the pack files of generate.py as one S3 bucket, on loopback and without authentication.
//
// It has the requests that a daemon with small segments needs, and answers all others with 501. Listings have the
// fields and the page size of S3's. Writes stay in memory, so the files never change.
//
// Its arguments are the directory, and optionally a number of partitions for copies.go. It prints its port. For each
// line on stdin, it undoes all writes and prints an empty line. It exits when stdin closes.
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
	"iter"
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

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// object is a line of a .jsonl file, and the data that it describes.
type object struct {
	Key            string
	Position, Size int
	CRC            uint32
	Metadata       map[string]string
	ModifiedMs     int64 `json:"modified_ms"`
	data           []byte
	modified       time.Time
}

func newObject(key string, data []byte) *object {
	crc := crc32.Checksum(data, castagnoli)
	return &object{Key: key, CRC: crc, Metadata: map[string]string{}, data: data, modified: time.Now()}
}

// acknowledge responds to the PUT of o.
func (o *object) acknowledge(w http.ResponseWriter) {
	w.Header().Set("ETag", o.etag())
	w.Header().Set(checksumHeader, o.checksum())
}

func (o *object) etag() string { return fmt.Sprintf(`"%08x%024x"`, o.CRC, len(o.data)) }

func (o *object) checksum() string {
	return base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, o.CRC))
}

type bucket struct {
	sync.RWMutex
	objects []*object // sorted by key
	copies  copies    // none has the key of one of objects
	uploads map[string]upload
}

// find returns the position of the first object at or after key, and whether it has that key.
func (b *bucket) find(key string) (int, bool) {
	return slices.BinarySearchFunc(b.objects, key, func(o *object, key string) int { return strings.Compare(o.Key, key) })
}

// from yields the objects at or after key, in order.
func (b *bucket) from(key string) iter.Seq[*object] {
	return func(yield func(*object) bool) {
		at, _ := b.find(key)
		for copied := range b.copies.from(key) {
			for ; at < len(b.objects) && b.objects[at].Key < copied.Key; at++ {
				if !yield(b.objects[at]) {
					return
				}
			}
			if !yield(copied) {
				return
			}
		}
		slices.Values(b.objects[at:])(yield)
	}
}

// lookUp returns the object with this key, or nil.
func (b *bucket) lookUp(key string) *object {
	if at, found := b.find(key); found {
		return b.objects[at]
	}
	if at, found := b.copies.find(key); found && !b.copies.deleted[at] {
		return b.copies.build(at)
	}
	return nil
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
	case r.Method == "GET" && query.Has("uploads"):
		b.listUploads(w)
	case query.Has("uploads") || query.Has("uploadId"):
		b.multipart(w, r, key)
	case r.Method == "GET" && query.Has("versioning"):
		fmt.Fprint(w, "<VersioningConfiguration/>")
	case r.Method == "GET" && query.Has("lifecycle"):
		fail(w, http.StatusNotFound, "NoSuchLifecycleConfiguration")
	case r.Method == "GET" && query.Has("object-lock"):
		fail(w, http.StatusNotFound, "ObjectLockConfigurationNotFoundError")
	case r.Method == "HEAD" && key == "":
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
	o := b.lookUp(key)
	b.RUnlock()
	if o == nil {
		fail(w, http.StatusNotFound, "NoSuchKey")
		return
	}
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
	o := newObject(key, data)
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
	old, etag := b.lookUp(key), r.Header.Get("If-Match")
	if old != nil && r.Header.Get("If-None-Match") != "" || etag != "" && (old == nil || etag != old.etag()) {
		fail(w, http.StatusPreconditionFailed, "PreconditionFailed")
		return
	}
	b.store(o)
	o.acknowledge(w)
}

func (b *bucket) store(o *object) {
	b.copies.remove(o.Key)
	if at, found := b.find(o.Key); found {
		b.objects[at] = o
	} else {
		b.objects = slices.Insert(b.objects, at, o)
	}
}

func (b *bucket) remove(keys ...string) {
	b.Lock()
	defer b.Unlock()
	for _, key := range keys {
		b.copies.remove(key)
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
	page, count := []byte("<ListBucketResult>"), 0
	start := max(prefix, query.Get("start-after")+"\x00", query.Get("continuation-token"))
	isTruncated := false
	for start != "" {
		objects := b.from(start)
		start = ""
		for o := range objects {
			if !strings.HasPrefix(o.Key, prefix) {
				break
			}
			if isTruncated = count == limit; isTruncated {
				page = fmt.Appendf(page, "<NextContinuationToken>%s</NextContinuationToken>", o.Key)
				break
			}
			count++
			if name, _, found := strings.Cut(o.Key[len(prefix):], delimiter); found && delimiter != "" {
				page = fmt.Appendf(page, "<CommonPrefixes><Prefix>%s</Prefix></CommonPrefixes>", prefix+name+delimiter)
				start = prefix + name + delimiter + "\xff"
				break
			}
			page = fmt.Appendf(page, "<Contents><Key>%s</Key><LastModified>%s.000Z</LastModified><ETag>&quot;%s&quot;</ETag>"+
				"<ChecksumAlgorithm>CRC32C</ChecksumAlgorithm><ChecksumType>FULL_OBJECT</ChecksumType>"+
				"<Size>%d</Size><StorageClass>STANDARD</StorageClass></Contents>",
				o.Key, o.modified.UTC().Format(time.RFC3339)[:19], strings.Trim(o.etag(), `"`), len(o.data))
		}
	}
	return fmt.Appendf(page, "<KeyCount>%d</KeyCount><IsTruncated>%t</IsTruncated></ListBucketResult>", count, isTruncated)
}

// load returns the objects of the pack files that match pattern, sorted by key.
func load(pattern string) (objects []*object) {
	for _, path := range must(filepath.Glob(pattern)) {
		pack := must(os.Open(path))
		info := must(pack.Stat())
		data := must(syscall.Mmap(int(pack.Fd()), 0, int(info.Size()), syscall.PROT_READ, syscall.MAP_SHARED))
		table := json.NewDecoder(bufio.NewReader(must(os.Open(strings.TrimSuffix(path, ".pack") + ".jsonl"))))
		for table.More() {
			o := &object{ModifiedMs: info.ModTime().UnixMilli()}
			must(o, table.Decode(o))
			o.data, o.modified = data[o.Position:o.Position+o.Size], time.Unix(o.ModifiedMs/1000, 0)
			objects = append(objects, o)
		}
	}
	slices.SortFunc(objects, func(x, y *object) int { return strings.Compare(x.Key, y.Key) })
	return objects
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	initial := load(filepath.Join(os.Args[1], "*.pack"))
	b := &bucket{objects: slices.Clone(initial), uploads: map[string]upload{}}
	if len(os.Args) > 2 {
		b.copies = newCopies(load(filepath.Join(os.Args[1], "template", "*.pack")), must(strconv.Atoi(os.Args[2])))
	}
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go http.Serve(listener, b)
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); fmt.Println() {
		b.Lock()
		b.objects = slices.Clone(initial)
		clear(b.copies.deleted)
		clear(b.uploads)
		b.Unlock()
	}
}
