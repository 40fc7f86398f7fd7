// What programs in JavaScript do with a store, by a client with default settings: the environment says where it is.
import assert from "node:assert/strict";
import { Readable } from "node:stream";
import {
  CopyObjectCommand,
  DeleteObjectsCommand,
  GetObjectCommand,
  HeadObjectCommand,
  PutObjectCommand,
  S3Client,
  UploadPartCommand,
  CreateMultipartUploadCommand,
  CompleteMultipartUploadCommand,
  paginateListObjectsV2,
} from "@aws-sdk/client-s3";
import { Upload } from "@aws-sdk/lib-storage";
import { getSignedUrl } from "@aws-sdk/s3-request-presigner";

const Bucket = process.env.BUCKET;
const s3 = new S3Client({});

/**
 * @param {string} Key
 * @param {string} [Range]
 * @returns {Promise<string>}
 */
async function read(Key, Range) {
  const got = await s3.send(new GetObjectCommand({ Bucket, Key, Range }));
  return got.Body.transformToString();
}

/**
 * Sends a body to a presigned URL, as a browser does: no header but the browser's own.
 *
 * @param {import("@smithy/types").Command} command
 * @param {string} body
 * @returns {Promise<string>} the ETag
 */
async function upload(command, body) {
  const answer = await fetch(await getSignedUrl(s3, command, { expiresIn: 60 }), { method: "PUT", body });
  assert.equal(answer.status, 200, await answer.text());
  return answer.headers.get("etag");
}

async function objects() {
  await s3.send(new PutObjectCommand({ Bucket, Key: "js/a", Body: "some bytes", Metadata: { one: "1" } }));
  assert.equal(await read("js/a"), "some bytes");
  assert.equal(await read("js/a", "bytes=5-"), "bytes");
  assert.deepEqual((await s3.send(new HeadObjectCommand({ Bucket, Key: "js/a" }))).Metadata, { one: "1" });
  await s3.send(new PutObjectCommand({ Bucket, Key: "js/empty", Body: "" }));
  assert.equal(await read("js/empty"), "");
  await s3.send(new CopyObjectCommand({ Bucket, Key: "js/b", CopySource: `${Bucket}/js/a` }));
  assert.equal(await read("js/b"), "some bytes");
}

async function streams() {
  const large = "x".repeat(6 << 20);
  for (const [Key, text] of [["js/large", large], ["js/small", "streamed"]]) {
    const Body = Readable.from([Buffer.from(text)]);
    await new Upload({ client: s3, params: { Bucket, Key, Body } }).done();
    assert.equal(await read(Key), text);
  }
}

async function presigned() {
  await upload(new PutObjectCommand({ Bucket, Key: "js/url" }), "a real photo");
  const get = await getSignedUrl(s3, new GetObjectCommand({ Bucket, Key: "js/url" }), { expiresIn: 60 });
  assert.equal(await (await fetch(get)).text(), "a real photo");

  const Key = "js/parts";
  const { UploadId } = await s3.send(new CreateMultipartUploadCommand({ Bucket, Key }));
  const ETag = await upload(new UploadPartCommand({ Bucket, Key, UploadId, PartNumber: 1 }), "a part");
  const MultipartUpload = { Parts: [{ PartNumber: 1, ETag }] };
  await s3.send(new CompleteMultipartUploadCommand({ Bucket, Key, UploadId, MultipartUpload }));
  assert.equal(await read(Key), "a part");
}

await objects();
await streams();
await presigned();
const keys = [];
for await (const page of paginateListObjectsV2({ client: s3, pageSize: 3 }, { Bucket, Prefix: "js/" })) {
  keys.push(...page.Contents.map((object) => object.Key));
}
assert.deepEqual(keys, ["js/a", "js/b", "js/empty", "js/large", "js/parts", "js/small", "js/url"]);
await s3.send(new DeleteObjectsCommand({ Bucket, Delete: { Objects: keys.map((Key) => ({ Key })) } }));
console.log("all is as it should be");
