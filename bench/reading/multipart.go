package main

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"
)

// upload is a multipart upload. Its parts must be numbered from 1, and all become part of the object, which
// has no user metadata. That suffices for the probes of the daemon and of `tierd doctor`.
type upload struct {
	key       string
	initiated time.Time
	parts     map[int][]byte
}

// multipart serves the requests that create, fill, complete and abort an upload.
func (b *bucket) multipart(w http.ResponseWriter, r *http.Request, key string) {
	query := r.URL.Query()
	body, _ := io.ReadAll(r.Body)
	b.Lock()
	defer b.Unlock()
	id := query.Get("uploadId")
	u, found := b.uploads[id]
	switch {
	case query.Has("uploads"):
		id = rand.Text()
		b.uploads[id] = upload{key, time.Now(), map[int][]byte{}}
		fmt.Fprintf(w, "<InitiateMultipartUploadResult><UploadId>%s</UploadId></InitiateMultipartUploadResult>", id)
	case !found:
		fail(w, http.StatusNotFound, "NoSuchUpload")
	case r.Method == "PUT":
		number, _ := strconv.Atoi(query.Get("partNumber"))
		u.parts[number] = body
		newObject(key, body).acknowledge(w)
	case r.Method == "POST":
		var data []byte
		for number := range len(u.parts) {
			data = append(data, u.parts[number+1]...)
		}
		o := newObject(key, data)
		b.store(o)
		delete(b.uploads, id)
		fmt.Fprintf(w, "<CompleteMultipartUploadResult><ETag>%s</ETag><ChecksumCRC32C>%s</ChecksumCRC32C>"+
			"</CompleteMultipartUploadResult>", o.etag(), o.checksum())
	case r.Method == "DELETE":
		delete(b.uploads, id)
		w.WriteHeader(http.StatusNoContent)
	default:
		fail(w, http.StatusNotImplemented, "NotImplemented")
	}
}

// listUploads returns all uploads on one page, whatever their prefix.
func (b *bucket) listUploads(w http.ResponseWriter) {
	b.RLock()
	defer b.RUnlock()
	fmt.Fprint(w, "<ListMultipartUploadsResult><IsTruncated>false</IsTruncated>")
	for id, u := range b.uploads {
		fmt.Fprintf(w, "<Upload><Key>%s</Key><UploadId>%s</UploadId><Initiated>%s</Initiated></Upload>",
			u.key, id, u.initiated.UTC().Format(time.RFC3339))
	}
	fmt.Fprint(w, "</ListMultipartUploadsResult>")
}
