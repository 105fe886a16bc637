package main

import (
	"strings"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/kubernetes/scheme"
)

// metadataCodecs skip everything but the metadata of the full objects that they receive. Decoding
// for thousands of nodes would take the cores that the servers are measured on.
var metadataCodecs runtime.NegotiatedSerializer = metadataSerializer{scheme.Codecs.WithoutConversion()}

type metadataSerializer struct{ runtime.NegotiatedSerializer }

func (s metadataSerializer) DecoderToVersion(format runtime.Decoder, version runtime.GroupVersioner) runtime.Decoder {
	return metadataDecoder{format: format, complete: s.NegotiatedSerializer.DecoderToVersion(format, version)}
}

type metadataDecoder struct{ format, complete runtime.Decoder }

func (d metadataDecoder) Decode(data []byte, defaults *schema.GroupVersionKind, into runtime.Object) (runtime.Object, *schema.GroupVersionKind, error) {
	var envelope runtime.Unknown
	_, kind, err := d.format.Decode(data, defaults, &envelope)
	if err != nil {
		return nil, nil, err
	}
	if kind.Kind == "Status" || envelope.ContentType == runtime.ContentTypeJSON {
		return d.complete.Decode(data, defaults, into)
	}
	// In protobuf, metadata and items have the same field numbers in every kind.
	if strings.HasSuffix(kind.Kind, "List") {
		var list meta.PartialObjectMetadataList
		return &list, kind, list.Unmarshal(envelope.Raw)
	}
	var object meta.PartialObjectMetadata
	return &object, kind, object.Unmarshal(envelope.Raw)
}
