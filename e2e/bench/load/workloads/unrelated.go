package workloads

import (
	"fmt"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

const (
	base64Digits           = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
	entries                = 10
	configMapsPerNamespace = 100
)

// UnrelatedConfigMap has 1 to 10 kB of random text in ten entries. Each update replaces one to three of those.
func UnrelatedConfigMap(number, updates, version int) *corev1.ConfigMap {
	random := dice(number)
	entryBytes := 100 + random.IntN(900)
	changing := 1 + random.IntN(3)
	data := map[string]string{}
	for entry := range entries {
		edition := 0
		if entry < changing {
			edition = updates
		}
		data[author{Rand: random}.phrase(2, "-")+fmt.Sprint(".", entry)] = randomText(dice(number, entry, edition), base64Digits, entryBytes)
	}
	created := metav1.Unix(firstSecond+random.Int64N(90*day), 0)
	return &corev1.ConfigMap{Data: data, ObjectMeta: metav1.ObjectMeta{
		Name: fmt.Sprintf("settings-%08d", number), Namespace: fmt.Sprintf("team-%06d", number/configMapsPerNamespace),
		UID: types.UID(randomUID(random)), ResourceVersion: fmt.Sprint(version), CreationTimestamp: created,
		ManagedFields: []metav1.ManagedFieldsEntry{managedFields("helm", "", created, object{"data": data})},
	}}
}
