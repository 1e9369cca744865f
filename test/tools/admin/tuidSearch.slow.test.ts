/** The search by the later elements of tuids, in lists that are longer than one page. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, MemoryBackend, Tenant, type Tuple } from "effect-dgen"
import { ServerList } from "../../../src/internal/queue/readyIndex.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"

const store = Layer.provide(Tenant.layer(["t"]), MemoryBackend.layer)

const create = (count: number, tuidOf: (n: number) => Tuple.Tuple) =>
  Tenant.transact(withAttempt((tx) =>
    Effect.sync(() => {
      const list = ServerList.in(tx.prefix, ["Space"])
      for (let n = 0; n < count; n++) list.set(tx, [tuidOf(n)], "stored")
    })
  ))

const search = (text: string) =>
  Effect.map(
    Tenant.transact(Admin.search(text)),
    ({ isTruncated, items }) => [...items.map(Admin.formatSubject), ...isTruncated ? ["truncated"] : []]
  )

it.effect("the search finds a server by an element at any position, with equal elements first", () =>
  Effect.gen(function*() {
    yield* create(1_200, (n) => ["acme", n, [`w${n}`]])
    yield* create(1, () => ["abc", "w1100b"])
    assert.deepStrictEqual(yield* search("w1100"), [`Space ["acme",1100,["w1100"]]`, `Space ["abc","w1100b"]`])
    assert.deepStrictEqual(yield* search("700"), [`Space ["acme",700,["w700"]]`])
    assert.deepStrictEqual(yield* search("x".repeat(8_998)), [])
  }).pipe(Effect.provide(store)))

it.effect("the search finds a server behind more tuids than it reads, and says that some are unread", () =>
  Effect.gen(function*() {
    for (const letter of "abc") yield* create(18_000, (n) => ["acme", `${letter}${n}`])
    yield* create(2, (n) => [n === 0 ? "acme" : "zeta", "w1"])
    assert.deepStrictEqual(yield* search("w1"), [`Space ["acme","w1"]`, `Space ["zeta","w1"]`, "truncated"])
  }).pipe(Effect.provide(store)))
