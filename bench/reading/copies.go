package main

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"iter"
	"path"
	"slices"
	"sort"
	"strconv"
	"strings"
)

// Positions in the name of a segment's object. Four characters of its id are the partition's number.
const (
	idStart     = 21
	numberStart = idStart + 16
	numberStop  = numberStart + 4
	idStop      = idStart + 22
)

// copies gives every partition the segments of partition 0, with ids of its own. An object is built on request, so
// millions of them need almost no memory. They are numbered in the order of their keys.
type copies struct {
	templates  []*object
	folder     string   // the topic's
	partitions []string // in the order of their keys
	deleted    []bool
}

func newCopies(templates []*object, partitions int) copies {
	c := copies{templates: templates, folder: path.Dir(path.Dir(templates[0].Key)) + "/"}
	for partition := range partitions {
		c.partitions = append(c.partitions, strconv.Itoa(partition))
	}
	slices.Sort(c.partitions)
	c.deleted = make([]bool, partitions*len(templates))
	return c
}

func (c *copies) key(at int) string {
	name, partition := c.templates[at%len(c.templates)].Key[len(c.folder+"0/"):], c.partitions[at/len(c.templates)]
	return c.folder + partition + "/" + name[:numberStart] + "0000"[len(partition):] + partition + name[numberStop:]
}

func (c *copies) build(at int) *object {
	template := c.templates[at%len(c.templates)]
	o := *template
	o.Key = c.key(at)
	if strings.HasSuffix(o.Key, ".rsm-manifest") {
		const fields = `"partition":%s}},"id":"%s"`
		old := fmt.Appendf(nil, fields, "0", path.Base(template.Key)[idStart:idStop])
		own := fmt.Appendf(nil, fields, c.partitions[at/len(c.templates)], path.Base(o.Key)[idStart:idStop])
		o.data = bytes.Replace(o.data, old, own, 1)
		o.CRC = crc32.Checksum(o.data, castagnoli)
	}
	return &o
}

// find returns the number of the first object at or after key, and whether it has that key. It may be deleted.
func (c *copies) find(key string) (int, bool) {
	return sort.Find(len(c.deleted), func(at int) int { return strings.Compare(key, c.key(at)) })
}

// from yields the objects at or after key, in order.
func (c *copies) from(key string) iter.Seq[*object] {
	return func(yield func(*object) bool) {
		for at, _ := c.find(key); at < len(c.deleted); at++ {
			if !c.deleted[at] && !yield(c.build(at)) {
				return
			}
		}
	}
}

func (c *copies) remove(key string) {
	if at, found := c.find(key); found {
		c.deleted[at] = true
	}
}
