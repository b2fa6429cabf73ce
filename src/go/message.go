package mainstem

import (
	"time"

	pb "mainstem/v1"
)

// Message is the content of a message. Only Subject is required.
type Message struct {
	Subject string
	Payload []byte
	Headers []Header
	// Key selects the shard in a stream that is partitioned by key.
	Key []byte
	// ID makes the stream skip the message if it has the same ID and subject as one within the duplicate window.
	// Publish chooses a random ID if this is empty, which covers its own retries but not those of the application.
	ID string
	// EventTime is a timestamp that the application defines.
	EventTime time.Time
}

// Header is a name and a value. A name can occur several times, and is case-sensitive.
type Header struct {
	Name  string
	Value []byte
}

// Header returns the first value with this name, or nil.
func (m *Message) Header(name string) []byte {
	for _, header := range m.Headers {
		if header.Name == name {
			return header.Value
		}
	}
	return nil
}

// StoredMessage is a message with its position in a stream.
type StoredMessage struct {
	Message
	Shard      uint32
	Sequence   uint64
	AppendTime time.Time
}

func (m *Message) encode() *pb.Message {
	encoded := &pb.Message{Subject: m.Subject, Payload: m.Payload, MessageId: &m.ID}
	if len(m.Key) > 0 {
		encoded.Key = m.Key
	}
	for _, header := range m.Headers {
		encoded.Headers = append(encoded.Headers, &pb.Header{Name: header.Name, Value: header.Value})
	}
	if !m.EventTime.IsZero() {
		us := uint64(m.EventTime.UnixMicro())
		encoded.EventTimeUs = &us
	}
	return encoded
}

func decode(stored *pb.StoredMessage) StoredMessage {
	content := stored.GetMessage()
	m := Message{Subject: content.GetSubject(), Payload: content.GetPayload(), Key: content.GetKey(), ID: content.GetMessageId()}
	for _, header := range content.GetHeaders() {
		m.Headers = append(m.Headers, Header{header.Name, header.Value})
	}
	if content != nil && content.EventTimeUs != nil {
		m.EventTime = time.UnixMicro(int64(*content.EventTimeUs))
	}
	return StoredMessage{m, stored.GetShard(), stored.GetSequence(), time.UnixMicro(int64(stored.GetAppendTimeUs()))}
}
