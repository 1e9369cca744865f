import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { type BackendError, FoundationDbBackend } from "effect-dgen"
import * as fs from "node:fs"
import * as net from "node:net"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { toBackendError } from "../../../src/internal/backend/foundationdb/errors.ts"
import type { FdbModule } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import { deadPort } from "../../support/deadPort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { fdbError, makeFake } from "./fake.ts"

const folder = temporaryFolder()

const settings = {
  clusterFile: undefined,
  connectTimeoutMillis: 50,
  transactionTimeoutMillis: 50,
  maxWatches: 100
}

const failureWithModule = (load: () => Promise<FdbModule>): Effect.Effect<BackendError.Reason> =>
  Effect.map(Effect.flip(Effect.scoped(make(settings, load))), (error) => error.reason) as never

const failureWithOptions = (options: object): Effect.Effect<BackendError.Reason> =>
  Effect.map(
    Effect.flip(Effect.scoped(Layer.build(FoundationDbBackend.layer(options)))),
    (error) => error.reason
  ) as never

describe("FoundationDbBackend.layer", () => {
  it.live("the FoundationDB layer says what to install when the npm package is missing", () =>
    Effect.gen(function*() {
      const nowhere = pathToFileURL(path.join(folder, "foundationdb", "index.mjs")).href
      const reason = yield* failureWithModule(() => import(nowhere))
      assert.strictEqual(reason._tag, "ClientMissing")
      assert.match(reason.message, /npm install foundationdb/)
    }))

  it.live("the FoundationDB layer says what to install when the client library is missing", () =>
    Effect.gen(function*() {
      const reason = yield* failureWithModule(() =>
        new Promise(() => process.dlopen({ exports: {} }, path.join(folder, "libfdb_c.so")))
      )
      assert.strictEqual(reason._tag, "ClientMissing")
      // Each system words this error in its own way.
      const cause = reason.cause as NodeJS.ErrnoException
      assert.strictEqual(cause.code, "ERR_DLOPEN_FAILED")
      assert.include(reason.message, `cannot be loaded: ${cause.message.split(/\r?\n/)[0]}`)
      assert.match(reason.message, /foundationdb-clients.*LD_LIBRARY_PATH/)
    }))

  it.live("the FoundationDB layer says how to build the binding when the platform has no binary", () =>
    Effect.gen(function*() {
      const reason = yield* failureWithModule(() =>
        Promise.reject(new Error("No native build was found for platform=plan9 arch=arm64\nloaded from: here"))
      )
      assert.strictEqual(reason._tag, "ClientMissing")
      assert.match(reason.message, /plan9.*npm rebuild foundationdb/)
    }))

  it.live("the FoundationDB layer names the required version when the client library is too old", () =>
    Effect.gen(function*() {
      const { fdb } = makeFake()
      const reason = yield* failureWithModule(() =>
        Promise.resolve({
          ...fdb,
          setAPIVersion: () => {
            throw fdbError(2203, "API version not supported")
          }
        })
      )
      assert.strictEqual(reason._tag, "ClientMissing")
      assert.match(reason.message, /API version 710.*7\.1 or newer/)
    }))

  it.live("the FoundationDB layer keeps an API version that the application has already selected", () =>
    Effect.gen(function*() {
      const { fdb } = makeFake()
      const chosen = {
        ...fdb,
        setAPIVersion: () => {
          throw new Error("foundationdb already initialized with API version 720")
        }
      }
      yield* Effect.scoped(make(settings, () => Promise.resolve(chosen)))
    }))

  it.live("the FoundationDB layer shortens the client's watch delay before it connects, if the client allows it", () =>
    Effect.gen(function*() {
      const { fdb } = makeFake()
      const calls: Array<string> = []
      const connected: FdbModule = {
        ...fdb,
        configNetwork: ({ knob }) => {
          calls.push(knob)
          throw new Error("configNetwork must be called before FDB connections are opened")
        },
        open: (...options) => (calls.push("open"), fdb.open(...options))
      }
      yield* Effect.scoped(make(settings, () => Promise.resolve(connected)))
      assert.deepStrictEqual(calls, ["future_version_retry_delay=0.001", "open"])
    }))

  it.live("the FoundationDB layer fails within connectTimeout and closes its connection when no cluster responds", () =>
    Effect.gen(function*() {
      const fake = makeFake()
      fake.onRead = () => Promise.reject(fdbError(1031, "Operation aborted because the transaction timed out"))
      const reason = yield* failureWithModule(() => Promise.resolve(fake.fdb))
      assert.strictEqual(reason._tag, "Unavailable")
      assert.match(reason.message, /no cluster responded within 50 ms.*FDB_CLUSTER_FILE.*fdbcli --exec status/)
      assert.strictEqual(fake.closed, fake.opened)
    }))

  it.live("the FoundationDB layer does not hang when the client never responds", () =>
    Effect.gen(function*() {
      const fake = makeFake()
      fake.onRead = () => new Promise(() => {})
      const reason = yield* failureWithModule(() => Promise.resolve(fake.fdb))
      assert.strictEqual(reason._tag, "Unavailable")
      assert.strictEqual(fake.closed, fake.opened)
    }))

  it.effect("the FoundationDB layer retries the retryable errors of its first request, even under a test clock", () =>
    Effect.gen(function*() {
      const fake = makeFake()
      const codes = [1039, 1037, 1038, 1031]
      fake.onRead = (read) => codes.length > 0 ? Promise.reject(fdbError(codes.shift()!)) : read()
      yield* make({ ...settings, connectTimeoutMillis: 60_000 }, () => Promise.resolve(fake.fdb))
      assert.isEmpty(codes)
    }))

  it.live("the FoundationDB layer says so when the database stays locked", () =>
    Effect.gen(function*() {
      const fake = makeFake()
      fake.onRead = () => Promise.reject(fdbError(1038))
      assert.include((yield* failureWithModule(() => Promise.resolve(fake.fdb))).message, "the database is locked")
    }))

  it.live("the FoundationDB layer names both versions when the cluster has another one than the client library", () =>
    Effect.gen(function*() {
      const greeting = (version: string) => Buffer.from(`08000000000000${version}b000db1f`, "hex")
      const coordinator = net.createServer((socket) => socket.on("error", () => {}).resume().end(greeting("73")))
      yield* Effect.addFinalizer(() => Effect.sync(() => coordinator.close()))
      yield* Effect.promise(() => new Promise<void>((resolve) => coordinator.listen(0, "127.0.0.1", resolve)))
      const clusterFile = path.join(folder, "other.cluster")
      const { port } = coordinator.address() as net.AddressInfo
      const dead = yield* Effect.promise(deadPort)
      fs.writeFileSync(clusterFile, `# A comment\ntest:test@127.0.0.1:${dead},127.0.0.1:${port}\n`)
      const fake = makeFake()
      fake.onRead = () => new Promise(() => {})
      const open: FdbModule["open"] = (file, options) => {
        const lastPort = Number(fs.readFileSync(file!, "utf8").split(":").at(-1))
        net.connect(lastPort, "127.0.0.1").on("error", () => {}).resume().end(greeting("71"))
        return fake.fdb.open(file, options)
      }
      const failure = Effect.flip(make({ ...settings, clusterFile }, () => Promise.resolve({ ...fake.fdb, open })))
      // A stalled machine can miss a greeting.
      const { message } = yield* until(failure, (error) => error.message.includes("7.3"))
      assert.include(message, "The client library has version 7.1, but the cluster has version 7.3")
    }))

  it.live("the FoundationDB layer shows the expected format when the cluster file is unusable", () =>
    Effect.gen(function*() {
      for (const [code, text] of [[1515, "No cluster file found"], [2104, "Connection string invalid"]] as const) {
        const { fdb } = makeFake()
        const reason = yield* failureWithModule(() =>
          Promise.resolve({
            ...fdb,
            open: () => {
              throw fdbError(code, text)
            }
          })
        )
        assert.strictEqual(reason._tag, "InvalidArgument")
        assert.match(reason.message, /description:id@/)
      }
    }))

  it.live("the FoundationDB layer validates its options before it loads the client", () =>
    Effect.gen(function*() {
      const nowhere = path.join(folder, "no.cluster")
      const missing = yield* failureWithOptions({ clusterFile: nowhere })
      assert.strictEqual(missing._tag, "InvalidArgument")
      assert.include(missing.message, nowhere)
      const clusterFile = path.join(folder, "fdb.cluster")
      fs.writeFileSync(clusterFile, `test:test@127.0.0.1:${yield* Effect.promise(deadPort)}`)
      for (
        const [name, value] of [
          ["clusterFile", ""],
          ["clusterFile", 7],
          ["connectTimeout", 0],
          ["connectTimeout", "soon"],
          ["connectTimeout", "Infinity"],
          ["connectTimeout", { milliseconds: 5, second: 30 }],
          ["transactionTimeout", -1],
          ["maxWatches", 0],
          ["maxWatches", 1.5],
          ["maxWatches", 1_000_001]
        ] as const
      ) {
        const reason = yield* failureWithOptions({ clusterFile, [name]: value })
        assert.strictEqual(reason._tag, "InvalidArgument", `${name} ${String(value)}`)
        assert.include(reason.message, name)
      }
    }))
})

describe("FoundationDB error codes", () => {
  const cases: ReadonlyArray<readonly [number, "read" | "commit", BackendError.Reason["_tag"]]> = [
    [1007, "read", "TransactionTooOld"],
    [1007, "commit", "TransactionTooOld"],
    [1009, "read", "Unavailable"],
    [1020, "commit", "Conflict"],
    [1021, "commit", "CommitUnknown"],
    [1022, "commit", "CommitUnknown"],
    [1025, "read", "Closed"],
    [1025, "commit", "CommitUnknown"],
    [1031, "read", "Unavailable"],
    [1031, "commit", "CommitUnknown"],
    [1032, "read", "Unavailable"],
    [1036, "read", "AccessedUnreadable"],
    [1037, "read", "Unavailable"],
    [1038, "commit", "Unavailable"],
    [1039, "read", "Unavailable"],
    [1039, "commit", "CommitUnknown"],
    [1042, "commit", "Unavailable"],
    [1051, "read", "Unavailable"],
    [1078, "read", "Unavailable"],
    [1101, "read", "Closed"],
    [1213, "read", "Unavailable"],
    [2004, "commit", "InvalidArgument"],
    [2101, "commit", "TransactionTooLarge"],
    [2102, "commit", "EntryTooLarge"],
    [2103, "commit", "EntryTooLarge"],
    [4100, "commit", "Unavailable"]
  ]
  for (const [code, operation, tag] of cases) {
    it(`FoundationDB error ${code} during a ${operation} maps to ${tag}`, () => {
      const { reason } = toBackendError(fdbError(code), operation)
      assert.strictEqual(reason._tag, tag)
      assert.strictEqual((reason as { readonly code?: unknown }).code, code)
    })
  }
  it("a FoundationDB timeout in a transaction older than 5 seconds maps to TransactionTooOld", () => {
    assert.strictEqual(toBackendError(fdbError(1031), "read", 5_001).reason._tag, "TransactionTooOld")
  })
  it("the retryable and maybe-committed error codes of FoundationDB keep their classification", () => {
    for (const code of [1007, 1009, 1020, 1037, 1038, 1042, 1051, 1078, 1213, 1223]) {
      assert.isTrue(toBackendError(fdbError(code), "commit").isRetryable, String(code))
      assert.isFalse(toBackendError(fdbError(code), "commit").isMaybeCommitted, String(code))
    }
    for (const code of [1021, 1039]) {
      assert.isTrue(toBackendError(fdbError(code), "commit").isMaybeCommitted, String(code))
    }
  })
})
