package differ

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"hash/crc32"
	"maps"
	"os"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/anypb"

	"holdfast/conformance/cluster"
)

// A Recording holds etcd's responses to each step of each script, so that a comparison needs no
// etcd. Its file is JSON, compressed with gzip.
type Recording map[string][]recordedStep

type recordedStep struct {
	// Checksum identifies the step, so that a changed script is not compared with old responses.
	Checksum uint32
	// Vars are the script's variables after the step.
	Vars     map[string]int64
	Messages []json.RawMessage `json:",omitempty"`
	Code     codes.Code        `json:",omitempty"`
	Text     string            `json:",omitempty"`
	Split    string            `json:",omitempty"`
}

var errOutdated = errors.New("the recording lacks this step; run `tests/conformance/replay record`")

// Record is like New, and adds the responses of etcd to the recording.
func (r Recording) Record(etcd, holdfast *cluster.Cluster) (*Differ, error) {
	d, err := New(etcd, holdfast)
	if err == nil {
		d.recording = r
	}
	return d, err
}

// Replay is like New, with the recording in place of etcd.
func (r Recording) Replay(holdfast *cluster.Cluster) (*Differ, error) {
	d, err := r.Record(&cluster.Cluster{}, holdfast)
	if err == nil {
		d.isReplay = true
	}
	return d, err
}

// begin starts a script on a side, and returns the revision from which its revisions count.
func (d *Differ) begin(side int, script string, absolute bool) (int64, error) {
	if side > 0 || !d.isReplay {
		return d.sides[side].begin(absolute)
	}
	d.sides[0].vars = map[string]int64{}
	if steps := d.recording[script]; len(steps) > 0 && !absolute {
		return steps[0].Vars["begin"], nil
	}
	return 0, nil
}

// exchange runs the step with this index on a side. Side 0 is the one that is recorded or replayed.
func (d *Differ) exchange(side int, script string, index int, step *Step) (answer, error) {
	s := d.sides[side]
	if side > 0 || d.recording == nil {
		return s.run(step)
	}
	text, err := json.Marshal(step)
	if err != nil {
		return answer{}, err
	}
	checksum, steps := crc32.ChecksumIEEE(text), d.recording[script]
	if d.isReplay {
		if index >= len(steps) || steps[index].Checksum != checksum {
			return answer{}, errOutdated
		}
		maps.Copy(s.vars, steps[index].Vars)
		return steps[index].answer()
	}
	got, err := s.run(step)
	recorded := recordedStep{checksum, maps.Clone(s.vars), nil, got.code, got.text, got.split}
	for _, message := range got.messages {
		typed, typeErr := anypb.New(message)
		text, textErr := protojson.Marshal(typed)
		recorded.Messages, err = append(recorded.Messages, text), errors.Join(err, typeErr, textErr)
	}
	d.recording[script] = append(steps, recorded)
	return got, err
}

func (r recordedStep) answer() (answer, error) {
	got := answer{code: r.Code, text: r.Text, split: r.Split}
	for _, text := range r.Messages {
		var typed anypb.Any
		if err := protojson.Unmarshal(text, &typed); err != nil {
			return got, err
		}
		message, err := typed.UnmarshalNew()
		if err != nil {
			return got, err
		}
		got.messages = append(got.messages, message)
	}
	return got, nil
}

// Load reads a file that Save has written.
func (r Recording) Load(file string) error {
	compressed, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	reader, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		return err
	}
	return json.NewDecoder(reader).Decode(&r)
}

// Save writes the recording to a file.
func (r Recording) Save(file string) error {
	var compressed bytes.Buffer
	writer := gzip.NewWriter(&compressed)
	if err := errors.Join(json.NewEncoder(writer).Encode(r), writer.Close()); err != nil {
		return err
	}
	return os.WriteFile(file, compressed.Bytes(), 0o644)
}
