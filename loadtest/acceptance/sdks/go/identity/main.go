// Stores an object with the SDK's default configuration, so that the environment alone decides the credentials.
package main

import (
	"context"
	"log"
	"os"
	"strings"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
)

func main() {
	settings, err := config.LoadDefaultConfig(context.Background())
	if err == nil {
		object := &s3.PutObjectInput{Bucket: &os.Args[1], Key: &os.Args[2], Body: strings.NewReader("hay")}
		_, err = s3.NewFromConfig(settings).PutObject(context.Background(), object)
	}
	if err != nil {
		log.Fatal(err)
	}
}
