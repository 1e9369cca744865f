/** Tests the stored forms of the records of messages that have taken the lock. They must never change. */
import { assert, it } from "@effect/vitest"
import { packValue } from "../../../../src/internal/base/encoding/codec.ts"
import {
  decodeRecord,
  encodeRecord,
  type IdempotencyRecord
} from "../../../../src/internal/server/storage/idempotency/recordCodec.ts"

const fingerprint = Uint8Array.of(1, 2)
const reply = Uint8Array.of(3)
const message = { fingerprint, messageId: "id", lockRetentionMillis: 60_000 }

const FORMS: Record<string, readonly [IdempotencyRecord, ReadonlyArray<unknown>]> = {
  "will still run": [
    { ...message, _tag: "Open", isIndexed: true, isDeferred: false },
    [1, 0, fingerprint, "id", true, 60_000, false]
  ],
  "awaits a deferred reply": [
    { ...message, _tag: "Open", isIndexed: true, isDeferred: true },
    [1, 0, fingerprint, "id", true, 60_000, true]
  ],
  "has failed": [
    { ...message, _tag: "Done", tag: "Pay", reply, expiryMillis: 5, removalMillis: 7 },
    [1, 1, fingerprint, 7, "Pay", reply, "id", 5, 60_000]
  ]
}

for (const [fate, [record, fields]] of Object.entries(FORMS)) {
  it(`the record of a message that has taken the lock and ${fate} keeps its stored form`, () => {
    assert.deepStrictEqual([...encodeRecord(record)], [...packValue(fields)])
    assert.deepStrictEqual(decodeRecord(packValue([...fields, "a later field"])), record)
  })
}
