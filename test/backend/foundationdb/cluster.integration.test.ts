import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Fiber, Layer, Logger, Schedule } from "effect"
import { Backend, FoundationDbBackend, MemoryBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { execFileSync, spawn } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { text } from "node:stream/consumers"
import { Worker } from "node:worker_threads"
import { findFoundationDb } from "../../../scripts/foundationDb.mjs"
import { importFoundationDb } from "../../../src/internal/backend/foundationdb/fdbModule.ts"
import { copy } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import { Ledger, ledger, ledgerActions } from "../../server/ledger.ts"
import { captureLogs } from "../../server/support.ts"
import { deadPort } from "../../support/deadPort.ts"
import { bytes, commit, get, outcome, put, withDriver, write } from "../../support/driver.ts"
import { assertEndsDuringOutage } from "../../support/outageProcess.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { untilTrue } from "../../support/until.ts"
import { onFoundationDb } from "./support.ts"
import { scopedCluster, startCluster } from "./throwawayCluster.ts"

const folder = temporaryFolder()

interface ChildResult {
  readonly code: number | null
  readonly out: string
}

/** Number of transactions that far exceeds the callbacks that the client library's network thread can queue. */
const MANY_TRANSACTIONS = 300

/** Runs `child.ts` with a cluster file and waits for it to exit. */
const runChild = (clusterFile: string, args: ReadonlyArray<string> = [], env: NodeJS.ProcessEnv = process.env) =>
  Effect.callback<ChildResult>((resume) => {
    const script = path.join(import.meta.dirname, "child.ts")
    const running = spawn(process.execPath, [script, clusterFile, ...args], {
      stdio: ["ignore", "pipe", "ignore"],
      env
    })
    let out = ""
    running.stdout.on("data", (chunk) => out += chunk)
    running.on("close", (code) => resume(Effect.succeed({ code, out })))
    return Effect.sync(() => running.kill("SIGKILL"))
  })

it("the FoundationDB layer is refused in a worker thread, whether or not the package is installed", async () => {
  const clusterFile = path.join(folder, "worker.cluster")
  fs.writeFileSync(clusterFile, `test:test@127.0.0.1:${await deadPort()}`)
  const worker = new Worker(path.join(import.meta.dirname, "child.ts"), {
    argv: [clusterFile],
    execArgv: [],
    stdout: true
  })
  assert.match(await text(worker.stdout), /^InvalidArgument: .*does not work in a worker thread/)
})

onFoundationDb(
  "FoundationDbBackend on a cluster",
  (layer, clusterFile) =>
    describe("FoundationDbBackend on a cluster", () => {
      const build = Effect.map(Layer.build(Layer.fresh(layer)), (context) => Context.get(context, Backend.Backend))

      it.live("a process with an armed watch exits once its FoundationDB layer is closed", () =>
        Effect.gen(function*() {
          assert.deepStrictEqual(yield* runChild(clusterFile), { code: 0, out: "ready\nclosed\n" })
        }))

      it.live.skipIf(findFoundationDb().fdbserver === undefined)(
        "operations time out, scopes close and the process exits when the FoundationDB cluster is unreachable",
        () =>
          Effect.flatMap(
            Effect.acquireRelease(Effect.promise(() => startCluster()), ({ stop }) => Effect.sync(stop)),
            (cluster) =>
              assertEndsDuringOutage(`foundationdb:${cluster.clusterFile}`, "outage", Effect.promise(cluster.kill))
          )
      )

      it.live("a process that crashes during a few FoundationDB transactions exits with code 1", () =>
        Effect.gen(function*() {
          // The network thread is stopped with at most seven operations in flight, which include the watch and the
          // library's periodic reads.
          const args = ["10 seconds", "2"]
          for (let i = 0; i < 10; i++) {
            assert.deepStrictEqual(yield* runChild(clusterFile, args), { code: 1, out: "ready\n" })
          }
        }))

      it.live("a process that crashes during many FoundationDB transactions exits without hanging", () =>
        Effect.gen(function*() {
          for (let i = 0; i < 4; i++) {
            const { code, out } = yield* runChild(clusterFile, ["10 seconds", String(MANY_TRANSACTIONS)])
            assert.strictEqual(out, "ready\n")
            // A process that is ended by a signal has no exit code.
            assert.include([1, null], code)
          }
        }))

      it.live("the layer fails within connectTimeout when no cluster responds, and the process exits", () =>
        Effect.gen(function*() {
          const dead = path.join(folder, "dead.cluster")
          fs.writeFileSync(dead, `test:test@127.0.0.1:${yield* Effect.promise(deadPort)}`)
          const { code, out } = yield* runChild(dead, ["500 millis"])
          assert.match(
            out,
            /^Unavailable: .*no cluster responded within 500 ms.*dead\.cluster.*client library has version \d\.\d/
          )
          assert.strictEqual(code, 0)
        }))

      it.live("the layer rejects an invalid cluster file", () =>
        Effect.gen(function*() {
          const invalid = path.join(folder, "none.cluster")
          fs.writeFileSync(invalid, "this is not a cluster file\n")
          assert.match((yield* runChild(invalid)).out, /^InvalidArgument: .*description:id@/)
        }))

      if (findFoundationDb().library !== undefined) {
        it.live("the layer connects with a directory of external client libraries", () =>
          Effect.gen(function*() {
            const directory = fs.mkdtempSync(path.join(folder, "clients-"))
            const name = process.platform === "darwin" ? "libfdb_c.dylib" : "libfdb_c.so"
            fs.copyFileSync(path.join(findFoundationDb().library!, name), path.join(directory, name))
            const env = { ...process.env, FDB_NETWORK_OPTION_EXTERNAL_CLIENT_DIRECTORY: directory }
            assert.deepStrictEqual(yield* runChild(clusterFile, [], env), { code: 0, out: "ready\nclosed\n" })
          }))

        it.live("the layer says what to install when libfdb_c is not on the library path", () =>
          Effect.gen(function*() {
            const env = { ...process.env, LD_LIBRARY_PATH: "", DYLD_LIBRARY_PATH: "" }
            assert.match((yield* runChild(clusterFile, [], env)).out, /^ClientMissing: .*libfdb_c/)
          }))
      }

      it.effect("directories that are created concurrently get distinct prefixes, even under a test clock", () =>
        Effect.gen(function*() {
          const { directory } = yield* build
          const opens = Array.from({ length: MANY_TRANSACTIONS }, (_, n) => directory.open(["concurrent", `${n}`]))
          const prefixes = yield* Effect.all(opens, { concurrency: "unbounded" })
          assert.strictEqual(new Set(prefixes.map(String)).size, MANY_TRANSACTIONS)
        }))

      it.live("a tenant is a directory that other FoundationDB bindings can open, and a directory partition is rejected", () =>
        Effect.gen(function*() {
          const backend = yield* build
          const fdb: any = yield* Effect.promise(importFoundationDb)
          const db = fdb.open(clusterFile)
          const prefix = yield* backend.directory.open(["interop", "a"])
          assert.deepStrictEqual(yield* backend.directory.open(["interop", "a"]), prefix)
          const roots: ReadonlyArray<Buffer> = yield* Effect.promise((): Promise<any> => fdb.directory.listAll(db, []))
          const found: Array<Uint8Array> = []
          for (const name of roots.map(String)) {
            const at = [name, "interop", "a"]
            if (yield* Effect.promise(() => fdb.directory.exists(db, at))) {
              const opened: any = yield* Effect.promise(() => fdb.directory.open(db, at))
              found.push(new Uint8Array(opened.getSubspace().prefix))
              yield* Effect.promise(() => fdb.directory.create(db, [name, "interop", "p"], "partition"))
            }
          }
          assert.deepStrictEqual(found, [prefix])
          assert.strictEqual(yield* outcome(backend.directory.open(["interop", "p"])), "InvalidArgument")
          assert.isTrue(yield* backend.directory.remove(["interop"]))
          assert.isFalse(yield* backend.directory.remove(["interop"]))
          db.close()
        }).pipe(Effect.scoped))

      it.live("a watch fires for a commit on another FoundationDB connection", () =>
        Effect.gen(function*() {
          const [watcher, writer] = [yield* build, yield* build]
          const prefix = Buffer.from(yield* watcher.directory.open(["watch"])).toString("latin1")
          const fired = yield* Effect.forkChild(
            Effect.callback<void>((resume) => {
              const watch = {
                key: bytes(`${prefix}w`),
                fire: () => resume(Effect.void),
                fail: () => {},
                onCancel: undefined
              }
              Effect.runFork(Effect.andThen(
                withDriver(watcher, (driver) => commit(driver, [], { watches: [watch] })),
                write(writer, put(`${prefix}w`, "1"))
              ))
            })
          )
          yield* Fiber.join(fired)
        }).pipe(Effect.scoped))

      it.live("a versionstamp is identical in the commit result, a key and a value, and exceeds an earlier read version", () =>
        Effect.gen(function*() {
          const backend = yield* build
          const prefix = yield* backend.directory.open(["stamps"])
          const before = yield* withDriver(backend, (driver) => driver.readVersion)
          const at = (name: string) => Buffer.concat([prefix, Buffer.from(name)])
          const stampedKey = Buffer.concat([at("k"), Buffer.alloc(10, 0xff), Buffer.from("end")])
          const stamp = yield* withDriver(backend, (driver) =>
            commit(driver, [
              { op: "versionstampedKey", key: stampedKey, position: prefix.length + 1, value: bytes("v") },
              { op: "versionstampedValue", key: at("value"), value: new Uint8Array(14), position: 2 }
            ]))
          const [row] = yield* withDriver(
            backend,
            (driver) => driver.getRange(at("k"), at("l"), { limit: 2, reverse: false })
          )
          assert.deepStrictEqual(row!.key.subarray(prefix.length + 1, prefix.length + 11), stamp)
          const value = yield* withDriver(backend, (driver) => driver.get(at("value")))
          assert.deepStrictEqual(value, new Uint8Array(Buffer.concat([Buffer.alloc(2), stamp, Buffer.alloc(2)])))
          assert.isAbove(Number(Buffer.from(stamp).readBigUInt64BE() - before), 0)
        }).pipe(Effect.scoped))

      it.live("FoundationDB accepts the largest values, keys and versionstamped values that the library allows", () =>
        Effect.gen(function*() {
          yield* Tenant.transact(Effect.all([
            Transaction.set(["v"], new Uint8Array(100_000)),
            Transaction.set(["k".repeat(9_933)], new Uint8Array(1)),
            Transaction.setVersionstampedValue(
              ["s"],
              [Tuple.Versionstamp.incomplete(0), new Uint8Array(99_981).fill(1)]
            )
          ]))
        }).pipe(Effect.provide(Tenant.layer(["limits"]).pipe(Layer.provide(layer)))))

      it.live("copy moves a tenant into and out of FoundationDB byte for byte", () =>
        Effect.gen(function*() {
          const cluster = yield* build
          const memory = Context.get(yield* Layer.build(Layer.fresh(MemoryBackend.layer)), Backend.Backend)
          yield* Tenant.transact(
            Effect.forEach(Array.from({ length: 1_000 }, (_, i) => i), (i) => Transaction.set([i], new Uint8Array(i)))
          ).pipe(
            Effect.provide(
              Layer.fresh(Tenant.layer(["source"])).pipe(Layer.provide(Layer.succeed(Backend.Backend, memory)))
            )
          )
          const options = { restart: false as const, progress: () => Effect.void }
          const endpoint = (backend: Backend.Backend["Service"], name: string) => ({ backend, path: [name], name })
          const into = yield* copy(endpoint(memory, "source"), endpoint(cluster, "copied"), options)
          assert.strictEqual(into.rows, 1_000)
          assert.deepStrictEqual(yield* copy(endpoint(cluster, "copied"), endpoint(memory, "back"), options), into)
        }).pipe(Effect.scoped))

      it.live("a large range read on FoundationDB returns all rows in both directions", () =>
        Effect.gen(function*() {
          const backend = yield* build
          const prefix = Buffer.from(yield* backend.directory.open(["rows"])).toString("latin1")
          const keys = Array.from({ length: 5_000 }, (_, i) => `${prefix}k${String(i).padStart(5, "0")}`)
          yield* write(backend, ...keys.map((key) => put(key, "v".repeat(300))))
          const read = (limit: number, reverse: boolean) =>
            withDriver(backend, (driver) =>
              Effect.map(
                driver.getRange(bytes(`${prefix}k`), bytes(`${prefix}l`), { limit, reverse }),
                (rows) => rows.map((row) => Buffer.from(row.key).toString("latin1"))
              ))
          assert.deepStrictEqual(yield* read(Infinity, false), keys)
          assert.deepStrictEqual(yield* read(Infinity, true), [...keys].reverse())
          assert.deepStrictEqual(yield* read(3_333, true), [...keys].reverse().slice(0, 3_333))
          assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, keys[17]!)), "v".repeat(300))
        }).pipe(Effect.scoped))

      if (findFoundationDb().fdbserver !== undefined) {
        it.live("reads, writes and new layers say that the FoundationDB database is locked", () =>
          Effect.gen(function*() {
            const cluster = yield* Effect.acquireRelease(
              Effect.promise(() => startCluster()),
              ({ stop }) => Effect.sync(stop)
            )
            const context = yield* Layer.build(FoundationDbBackend.layer({ clusterFile: cluster.clusterFile }))
            const backend = Context.get(context, Backend.Backend)
            const key = `${Buffer.from(yield* backend.directory.open(["app"])).toString("latin1")}key`
            yield* write(backend, put(key, ""))
            execFileSync(findFoundationDb().fdbcli!, ["-C", cluster.clusterFile, "--exec", "lock"])
            // The lock conflicts with a write whose cached read version precedes it.
            yield* Effect.flip(write(backend, put(key, "")))
            const messages = [
              (yield* Effect.flip(write(backend, put(key, "")))).message,
              (yield* Effect.flip(withDriver(backend, (driver) => get(driver, key)))).message,
              (yield* runChild(cluster.clusterFile, ["5 seconds"])).out
            ]
            for (const message of messages) assert.include(message, "the database is locked")
          }))

        it.live("a call's timeout and the log say that the FoundationDB database is locked", () =>
          Effect.gen(function*() {
            const { clusterFile, command } = yield* scopedCluster()
            const logs = captureLogs()
            const store = Layer.provide(Tenant.layer(["app"]), FoundationDbBackend.layer({ clusterFile }))
            const context = yield* Layer.build(Layer.provideMerge(store, logs.layer))
            const server = yield* Ledger.start(ledger(), { tuid: ["Ledger"] }).pipe(
              Effect.provide(ledgerActions()),
              Effect.provide(context)
            )
            yield* Effect.promise(() => command("lock"))
            const error = yield* Effect.flip(Effect.provide(server.call("Append", { item: "a" }), context))
            assert.strictEqual(error._tag, "CallTimeout")
            assert.include(error.message, "the database is locked")
            assert.isAbove(logs.count("the database is locked"), 0)
          }))

        it.live(
          "no message is lost or duplicated when the FoundationDB cluster is repeatedly killed",
          () =>
            Effect.gen(function*() {
              const cluster = yield* Effect.acquireRelease(
                Effect.promise(() => startCluster()),
                ({ stop }) => Effect.sync(stop)
              )
              yield* Effect.gen(function*() {
                const server = yield* Ledger.start(ledger(), { tuid: ["Ledger"], restart: Schedule.forever }).pipe(
                  Effect.provide(ledgerActions())
                )
                const items = Array.from({ length: 150 }, (_, i) => `item ${i}`)
                let sent = 0
                const sending = yield* Effect.forkChild(Effect.forEach(items, (item, i) =>
                  Effect.andThen(
                    i % 2 === 0
                      ? server.cast("Record", { item })
                      : Effect.asVoid(server.call("Append", { item }, { timeout: "2 minutes" })),
                    Effect.sync(() => void sent++)
                  ), { concurrency: 8, discard: true }))
                for (const moment of [20, 60, 110]) {
                  yield* untilTrue(() => sent >= moment)
                  yield* Effect.promise(cluster.kill)
                  cluster.start()
                }
                yield* Fiber.join(sending)
                const recorded = yield* server.call("Items", undefined, { timeout: "2 minutes" })
                assert.deepStrictEqual([...recorded].sort(), [...items].sort())
              }).pipe(
                Effect.scoped,
                Effect.provide(
                  Tenant.layer(["killed"]).pipe(
                    Layer.provide(FoundationDbBackend.layer({ clusterFile: cluster.clusterFile }))
                  )
                )
              )
            }).pipe(Effect.scoped, Effect.provide(Logger.layer([]))),
          180_000
        )
      }
    })
)
