/** The store's SQL function is HMAC-SHA-256. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { createHmac } from "node:crypto"
import { hmac, hmacSql } from "../../../src/internal/backend/postgres/common/hmac.ts"
import { backends, freshSchema, run } from "./support.ts"

type Input = readonly [key: Buffer, message: Buffer]

/** Evaluates `bytea` expressions in a new store. */
const evaluate = Effect.fnUntraced(function*(expressions: (schema: string) => ReadonlyArray<string>) {
  const schema = freshSchema()
  yield* backends(1, schema)
  const [row] = yield* run(`SELECT ARRAY[${expressions(schema).map((sql) => `encode(${sql}, 'hex')`).join()}] results`)
  return row.results as Array<string>
}, Effect.scoped)

const inSql = (inputs: ReadonlyArray<Input>) =>
  evaluate((schema) =>
    inputs.map(([key, message]) =>
      `${schema}.hmac_sha256('\\x${key.toString("hex")}', '\\x${message.toString("hex")}')`
    )
  )

/** The cases of RFC 4231, section 4, except the one with a truncated result. */
const RFC_4231: ReadonlyArray<readonly [...Input, result: string]> = [
  [Buffer.alloc(20, 0x0b), Buffer.from("Hi There"), "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7"],
  [
    Buffer.from("Jefe"),
    Buffer.from("what do ya want for nothing?"),
    "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"
  ],
  [Buffer.alloc(20, 0xaa), Buffer.alloc(50, 0xdd), "773ea91e36800e46854db8ebd09181a72959098b3ef8c122d9635514ced565fe"],
  [
    Buffer.from(Array.from({ length: 25 }, (_, index) => index + 1)),
    Buffer.alloc(50, 0xcd),
    "82558a389a443c0ea4cc819899f2083a85f0faa3e578f8077a2e3ff46729665b"
  ],
  [
    Buffer.alloc(131, 0xaa),
    Buffer.from("Test Using Larger Than Block-Size Key - Hash Key First"),
    "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54"
  ],
  [
    Buffer.alloc(131, 0xaa),
    Buffer.from(
      "This is a test using a larger than block-size key and a larger than block-size data. The key needs to be hashed " +
        "before being used by the HMAC algorithm."
    ),
    "9b09ffa71b942fcb27635fbcd5b0e944bfdc63644f0713938a7f51535c3a35e2"
  ]
]

describe("HMAC in SQL", () => {
  it.live("hmac_sha256 gives the results of RFC 4231", () =>
    Effect.map(
      inSql(RFC_4231.map(([key, message]) => [key, message])),
      (results) => assert.deepStrictEqual(results, RFC_4231.map(([, , result]) => result))
    ))

  it.live("hmac_sha256 agrees with node:crypto for keys of every length up to two blocks", () => {
    const bytes = (length: number) => Buffer.from(Array.from({ length }, (_, index) => 37 * index + length))
    const inputs = Array.from({ length: 129 }, (_, length): Input => [bytes(length), bytes(3 * length)])
    const expected = inputs.map(([key, message]) => createHmac("sha256", key).update(message).digest("hex"))
    return Effect.map(inSql(inputs), (results) => assert.deepStrictEqual(results, expected))
  })

  it.live("a process and the database compute the same signature of a notification", () =>
    Effect.map(
      evaluate((schema) => [hmacSql(schema, "'store'", "notification", "'1 2 3 summary'")]),
      (results) => assert.deepStrictEqual(results, [hmac("store", "notification", "1 2 3 summary").toString("hex")])
    ))
})
