// Command session does what programs in Go do with a store, by clients with default settings: the environment says where
// the store is.
package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/feature/s3/transfermanager"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

var bucket = os.Getenv("BUCKET")

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func same(found, wanted string) {
	if found != wanted {
		log.Panicf("found %.80q, wanted %.80q", found, wanted)
	}
}

func text(body io.ReadCloser) string {
	defer body.Close()
	return string(must(io.ReadAll(body)))
}

// awsSDK is the SDK of AWS, version 2.
func awsSDK(ctx context.Context) {
	client := s3.NewFromConfig(must(config.LoadDefaultConfig(ctx)))
	read := func(key string) string {
		return text(must(client.GetObject(ctx, &s3.GetObjectInput{Bucket: &bucket, Key: &key})).Body)
	}
	for key, content := range map[string]string{"go/a": "some bytes", "go/empty": ""} {
		body := strings.NewReader(content)
		must(client.PutObject(ctx, &s3.PutObjectInput{Bucket: &bucket, Key: &key, Body: body}))
		same(read(key), content)
	}
	// A body whose length nobody knows.
	large := strings.Repeat("x", 17<<20)
	body := io.MultiReader(strings.NewReader(large))
	input := transfermanager.UploadObjectInput{Bucket: &bucket, Key: aws.String("go/large"), Body: body}
	must(transfermanager.New(client).UploadObject(ctx, &input))
	same(read("go/large"), large)

	signer, key := s3.NewPresignClient(client), "go/url"
	put := must(signer.PresignPutObject(ctx, &s3.PutObjectInput{Bucket: &bucket, Key: &key}))
	request := must(http.NewRequest(http.MethodPut, put.URL, strings.NewReader("by link")))
	same(must(http.DefaultClient.Do(request)).Status, "200 OK")
	get := must(signer.PresignGetObject(ctx, &s3.GetObjectInput{Bucket: &bucket, Key: &key}))
	same(text(must(http.Get(get.URL)).Body), "by link")
}

// minioSDK is what restic, Thanos and `mc` are built on; with checksums in trailers, which programs choose.
func minioSDK(ctx context.Context, trailers bool) {
	endpoint := must(url.Parse(os.Getenv("AWS_ENDPOINT_URL")))
	client := must(minio.New(endpoint.Host, &minio.Options{
		Creds:           credentials.NewEnvAWS(),
		Secure:          endpoint.Scheme == "https",
		TrailingHeaders: trailers,
	}))
	contents := map[string][]byte{
		"go/minio/a":     []byte("some bytes"),
		"go/minio/empty": {},
		"go/minio/parts": bytes.Repeat([]byte("x"), 17<<20),
	}
	for key, content := range contents {
		options := minio.PutObjectOptions{UserMetadata: map[string]string{"one": "1"}, PartSize: 5 << 20}
		if trailers {
			options.Checksum = minio.ChecksumCRC32C
		}
		must(client.PutObject(ctx, bucket, key, bytes.NewReader(content), int64(len(content)), options))
		same(text(must(client.GetObject(ctx, bucket, key, minio.GetObjectOptions{}))), string(content))
		info := must(client.StatObject(ctx, bucket, key, minio.StatObjectOptions{Checksum: true}))
		same(info.UserMetadata["One"], "1")
		// The library sends none with an empty object.
		if trailers && len(content) > 0 && info.ChecksumCRC32C == "" {
			log.Panicf("%s has no checksum", key)
		}
	}
	// A body whose length nobody knows.
	must(client.PutObject(ctx, bucket, "go/minio/stream", strings.NewReader("streamed"), -1, minio.PutObjectOptions{}))
	link := must(client.PresignedGetObject(ctx, bucket, "go/minio/stream", time.Minute, nil))
	same(text(must(http.Get(link.String())).Body), "streamed")
	found := 0
	for object := range client.ListObjects(ctx, bucket, minio.ListObjectsOptions{Prefix: "go/minio/", Recursive: true}) {
		must(object, object.Err)
		if err := client.RemoveObject(ctx, bucket, object.Key, minio.RemoveObjectOptions{}); err != nil {
			log.Panic(err)
		}
		found++
	}
	same(fmt.Sprint(found), fmt.Sprint(len(contents)+1))
}

func main() {
	ctx := context.Background()
	awsSDK(ctx)
	minioSDK(ctx, false)
	minioSDK(ctx, true)
	fmt.Println("all is as it should be")
}
