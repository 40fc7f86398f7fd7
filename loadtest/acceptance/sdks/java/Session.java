import java.io.ByteArrayInputStream;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import software.amazon.awssdk.core.async.AsyncRequestBody;
import software.amazon.awssdk.core.async.AsyncResponseTransformer;
import software.amazon.awssdk.core.sync.RequestBody;
import software.amazon.awssdk.services.s3.S3AsyncClient;
import software.amazon.awssdk.services.s3.S3Client;
import software.amazon.awssdk.services.s3.model.CompletedPart;
import software.amazon.awssdk.services.s3.model.ObjectIdentifier;
import software.amazon.awssdk.services.s3.model.S3Object;
import software.amazon.awssdk.services.s3.presigner.S3Presigner;

/** What programs in Java do with a store, by clients with default settings: the environment says where it is. */
public final class Session {
    private static final String BUCKET = System.getenv("BUCKET");

    private static void same(Object found, Object wanted) {
        if (!wanted.equals(found)) {
            throw new AssertionError("found " + found + ", wanted " + wanted);
        }
    }

    private static String read(S3Client s3, String key) {
        return s3.getObjectAsBytes(r -> r.bucket(BUCKET).key(key)).asUtf8String();
    }

    private static void objects(S3Client s3) {
        s3.putObject(r -> r.bucket(BUCKET).key("java/a"), RequestBody.fromString("some bytes"));
        same(read(s3, "java/a"), "some bytes");
        same(s3.getObjectAsBytes(r -> r.bucket(BUCKET).key("java/a").range("bytes=5-")).asUtf8String(), "bytes");
        same(s3.headObject(r -> r.bucket(BUCKET).key("java/a")).contentLength(), 10L);
        s3.putObject(r -> r.bucket(BUCKET).key("java/empty"), RequestBody.empty());
        same(read(s3, "java/empty"), "");
        var stream = new ByteArrayInputStream("streamed".getBytes());
        s3.putObject(r -> r.bucket(BUCKET).key("java/b"), RequestBody.fromInputStream(stream, 8));
        same(read(s3, "java/b"), "streamed");
        s3.copyObject(r -> r.sourceBucket(BUCKET).sourceKey("java/b").destinationBucket(BUCKET).destinationKey("java/c"));
        same(read(s3, "java/c"), "streamed");
    }

    private static void parts(S3Client s3) {
        byte[] first = new byte[5 << 20];
        Arrays.fill(first, (byte) 'x');
        String id = s3.createMultipartUpload(r -> r.bucket(BUCKET).key("java/parts")).uploadId();
        List<CompletedPart> parts = List.of(part(s3, id, 1, first), part(s3, id, 2, "end".getBytes()));
        s3.completeMultipartUpload(
                r -> r.bucket(BUCKET).key("java/parts").uploadId(id).multipartUpload(m -> m.parts(parts)));
        same(read(s3, "java/parts"), "x".repeat(5 << 20) + "end");
    }

    private static CompletedPart part(S3Client s3, String id, int number, byte[] data) {
        var done = s3.uploadPart(
                r -> r.bucket(BUCKET).key("java/parts").uploadId(id).partNumber(number), RequestBody.fromBytes(data));
        return CompletedPart.builder().partNumber(number).eTag(done.eTag()).checksumCRC32(done.checksumCRC32()).build();
    }

    private static void asynchronous() {
        try (S3AsyncClient s3 = S3AsyncClient.create()) {
            s3.putObject(r -> r.bucket(BUCKET).key("java/async"), AsyncRequestBody.fromString("later")).join();
            var got = s3.getObject(r -> r.bucket(BUCKET).key("java/async"), AsyncResponseTransformer.toBytes()).join();
            same(got.asUtf8String(), "later");
        }
    }

    private static void presigned() throws Exception {
        try (S3Presigner signer = S3Presigner.create()) {
            Duration minute = Duration.ofMinutes(1);
            var put = signer.presignPutObject(
                    r -> r.signatureDuration(minute).putObjectRequest(p -> p.bucket(BUCKET).key("java/url")));
            var get = signer.presignGetObject(
                    r -> r.signatureDuration(minute).getObjectRequest(p -> p.bucket(BUCKET).key("java/url")));
            HttpClient http = HttpClient.newHttpClient();
            var text = HttpResponse.BodyHandlers.ofString();
            var body = HttpRequest.BodyPublishers.ofString("by link");
            same(http.send(HttpRequest.newBuilder(put.url().toURI()).PUT(body).build(), text).statusCode(), 200);
            same(http.send(HttpRequest.newBuilder(get.url().toURI()).build(), text).body(), "by link");
        }
    }

    public static void main(String[] arguments) throws Exception {
        try (S3Client s3 = S3Client.create()) {
            objects(s3);
            parts(s3);
            asynchronous();
            presigned();
            List<String> keys = s3.listObjectsV2Paginator(r -> r.bucket(BUCKET).prefix("java/").maxKeys(3)).contents()
                    .stream().map(S3Object::key).toList();
            same(keys, List.of("java/a", "java/async", "java/b", "java/c", "java/empty", "java/parts", "java/url"));
            List<ObjectIdentifier> all = keys.stream().map(key -> ObjectIdentifier.builder().key(key).build()).toList();
            same(s3.deleteObjects(r -> r.bucket(BUCKET).delete(d -> d.objects(all))).deleted().size(), keys.size());
        }
        System.out.println("all is as it should be");
    }
}
