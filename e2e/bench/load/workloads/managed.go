package workloads

import (
	"encoding/json"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

type object = map[string]any

// The keys of the lists whose items have owners of their own. Other lists are owned as a whole.
var listKeys = map[string][]string{
	"containers": {"name"}, "initContainers": {"name"}, "env": {"name"}, "volumes": {"name"}, "volumeMounts": {"mountPath"},
	"ports": {"containerPort", "protocol"}, "conditions": {"type"}, "podIPs": {"ip"}, "ownerReferences": {"uid"},
}

// These are owned as a whole too.
var atomicFields = []string{"fieldRef", "secretKeyRef", "nodeSelector", "ownerReferences"}

// Every pod has these, so nobody owns them.
var sections = []string{"", "metadata", "spec", "status"}

// managedFields is the entry of a writer that has set these fields.
func managedFields(manager, subresource string, time metav1.Time, written object) metav1.ManagedFieldsEntry {
	var decoded object
	if err := json.Unmarshal(mustJSON(written), &decoded); err != nil {
		panic(err)
	}
	fields := new(metav1.FieldsV1)
	if err := fields.UnmarshalJSON(mustJSON(fieldSet("", decoded))); err != nil {
		panic(err)
	}
	return metav1.ManagedFieldsEntry{
		Manager: manager, Operation: metav1.ManagedFieldsOperationUpdate, APIVersion: "v1", Time: &time,
		FieldsType: "FieldsV1", FieldsV1: fields, Subresource: subresource,
	}
}

func fieldSet(name string, value any) object {
	set := object{}
	switch value := value.(type) {
	case object:
		if !slices.Contains(atomicFields, name) {
			for key, field := range value {
				set["f:"+key] = fieldSet(key, field)
			}
		}
	case []any:
		if keys := listKeys[name]; keys != nil {
			for _, item := range value {
				identity := object{}
				for _, key := range keys {
					identity[key] = item.(object)[key]
				}
				set["k:"+string(mustJSON(identity))] = fieldSet(name, item)
			}
		}
	}
	if len(set) > 0 && !slices.Contains(sections, name) {
		set["."] = object{}
	}
	return set
}
