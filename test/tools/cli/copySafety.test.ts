/** Tests that `effect-dgen copy` deletes only its confirmed target and verifies only a correct copy. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer, Stream } from "effect"
import { Admin, Backend, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { Readable } from "node:stream"
import { copy, type CopyProgress } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

const folder = temporaryFolder()
let fileCount = 0

/** Creates a SQLite store in which each tenant contains one row, keyed by the tenant's name. */
const storeWith = Effect.fnUntraced(function*(...tenants: ReadonlyArray<string>) {
  const filename = path.join(folder, `${++fileCount}.db`)
  const backend = Context.get(yield* Layer.build(SqliteBackend.layer({ filename })), Backend.Backend)
  const provided = Effect.provideService(Backend.Backend, backend)
  const transact = <A>(tenant: string, effect: Effect.Effect<A, never, Transaction.Transaction>) =>
    Tenant.transact(effect).pipe(Effect.provide(Tenant.layer(tenant.split("/"))), provided, Effect.orDie)
  const put = (tenant: string, key: string) => transact(tenant, Transaction.set([key], Uint8Array.of(1)))
  /** Reads the keys of every tenant. */
  const contents = Effect.gen(function*() {
    const found: Record<string, unknown> = {}
    for (const names of yield* provided(Stream.runCollect(Admin.tenants.listAll()))) {
      const tenant = names.join("/")
      found[tenant] = (yield* transact(tenant, Transaction.getRange([]))).map(({ key }) => key[0])
    }
    return found
  })
  for (const tenant of tenants) yield* put(tenant, tenant)
  const open = (tenant: string) => provided(Layer.build(Layer.fresh(Tenant.layer([tenant]))))
  const endpoint = (tenant: string) => ({ backend, path: tenant.split("/"), name: tenant })
  return { filename, url: `sqlite:${filename}`, open, transact, put, contents, at: endpoint }
})

/** Runs the copy command. `answer` is the input for the confirmation prompt; omit it to run without a terminal. */
const command = (from: string, to: string, options: string, answer?: string) => {
  const silent = { write: () => {} }
  const input = answer === undefined ? undefined : Readable.from([`${answer}\n`])
  return runTo(["copy", "--from", from, "--to", to, ...options.split(" ")], { out: silent, err: silent, input })
}

const failureMessage = <A, R>(effect: Effect.Effect<A, { readonly message: string }, R>) =>
  Effect.map(Effect.flip(effect), (error) => error.message)

/** Returns copy options that run `effect` once, after the first batch is written. */
const afterFirstBatch = (effect: Effect.Effect<unknown>) => {
  let isFirst = true
  const progress = ({ phase }: CopyProgress) => {
    if (phase !== "copying" || !isFirst) return Effect.void
    isFirst = false
    return Effect.asVoid(effect)
  }
  return { restart: false as const, progress }
}

const defaultOptions = { restart: false as const, progress: () => Effect.void }

describe("effect-dgen copy", () => {
  it.live("copy warns unless its source is paused, even with --quiet, and copies the pause", () =>
    Effect.gen(function*() {
      const store = yield* storeWith("app")
      const notesOf = Effect.fnUntraced(function*(from: string, to: string) {
        const notes: Array<string> = []
        const args = ["copy", "--from", store.url, "--to", store.url, "--tenant", from, "--to-tenant", to, "--quiet"]
        assert.include(yield* run(args, { write: (text) => notes.push(text) }), "copied and verified")
        return notes.join("")
      })
      assert.match(yield* notesOf("app", "first"), /^warning: .*\["app"\] is not paused.*tenants pause/)
      yield* run(["tenants", "pause", "--store", store.url, "--tenant", "app"], { write: () => {} })
      assert.deepStrictEqual([yield* notesOf("app", "second"), yield* notesOf("second", "third")], ["", ""])
    }))

  it.live("copy rejects an overlapping source and target, whichever path names the store", () =>
    Effect.gen(function*() {
      skipUnless("symbolic links")
      const store = yield* storeWith("app/old", "app/other")
      const before = yield* store.contents
      const [symlink, hardLink] = [path.join(folder, "symlink.db"), path.join(folder, "hard.db")]
      fs.symlinkSync(store.filename, symlink)
      fs.linkSync(store.filename, hardLink)
      for (const spelling of [store.filename, path.relative(".", store.filename), symlink, hardLink]) {
        for (const target of ["app", "app/old", "[\"app\",\"old\"]", "app/old/below"]) {
          const options = `--tenant app/old --to-tenant ${target} --restart`
          assert.match(yield* failureMessage(command(store.url, `sqlite:${spelling}`, options, "yes")), /overlap/)
          assert.deepStrictEqual(yield* store.contents, before)
        }
      }
      yield* command(store.url, store.url, "--tenant app/old --to-tenant app/older")
      assert.deepStrictEqual(yield* store.contents, { ...before, "app/older": ["app/old"] })
    }))

  it.live("copy rejects a target that is the WAL or another auxiliary file of a SQLite store", () =>
    Effect.gen(function*() {
      const store = yield* Effect.scoped(storeWith("app"))
      for (const suffix of ["-wal", "-shm", "-journal", "-version"]) {
        assert.match(
          yield* failureMessage(command(store.url, store.url + suffix, "--tenant app")),
          /belongs to the store/
        )
      }
      yield* command(store.url, `${store.url}.copy-wal`, "--tenant app")
    }))

  it.live("copy --restart clears the named target but not its child or sibling tenants", () =>
    Effect.gen(function*() {
      const [from, to] = [yield* storeWith("app/old"), yield* storeWith("app/old", "app", "app\0", "apps")]
      const before = yield* to.contents
      yield* command(from.url, to.url, "--tenant app/old --to-tenant app --restart", "yes")
      assert.deepStrictEqual(yield* to.contents, { ...before, app: ["app/old"] })
    }))

  it.live("copy --restart deletes nothing without confirmation", () =>
    Effect.gen(function*() {
      const [from, to] = [yield* storeWith("new"), yield* storeWith("app")]
      const options = "--tenant new --to-tenant app --restart"
      for (const answer of [undefined, "", "no"]) {
        assert.strictEqual((yield* Effect.flip(command(from.url, to.url, options, answer)))._tag, "NotConfirmed")
      }
      assert.match(yield* failureMessage(command(from.url, to.url, "--tenant new --to-tenant app --yes")), /not empty/)
      assert.deepStrictEqual(yield* to.contents, { app: ["app"] })
      yield* command(from.url, to.url, `${options} --yes`)
      assert.deepStrictEqual(yield* to.contents, { app: ["new"] })
    }))

  it.live("copy of a missing, empty or misspelt source fails and creates nothing", () =>
    Effect.gen(function*() {
      const from = yield* storeWith("app/child")
      yield* from.transact("empty", Effect.void)
      const before = yield* from.contents
      const target = path.join(folder, "never.db")
      for (const tenant of ["missing", "app", "empty", "[\"\\ud800\"]"]) {
        yield* Effect.flip(command(from.url, `sqlite:${target}`, `--tenant ${tenant} --restart`, "yes"))
        assert.deepStrictEqual(yield* from.contents, before)
        assert.isFalse(fs.existsSync(target))
      }
    }))

  it.live("copy verifies the target against the source's contents from before the copy", () =>
    Effect.gen(function*() {
      const [from, to] = [yield* storeWith("app"), yield* storeWith()]
      const clear = Effect.orDie(Tenant.transact(Transaction.clearRange([])))
      const running = [yield* from.open("app"), yield* to.open("app")]
      const empty = Effect.forEach(running, (tenant) => Effect.provide(clear, tenant))
      assert.match(
        yield* failureMessage(copy(from.at("app"), to.at("app"), afterFirstBatch(empty))),
        /another process wrote/
      )
    }))

  it.live("copy does not resume after its source was changed or replaced, or its target was used", () =>
    Effect.gen(function*() {
      for (const changed of ["source", "target"]) {
        const [from, to] = [yield* storeWith("app"), yield* storeWith()]
        const running = yield* to.open("app")
        const contents = Effect.provide(Tenant.transact(Transaction.getRange([])), running)
        yield* Effect.exit(copy(from.at("app"), to.at("app"), afterFirstBatch(Effect.interrupt)))
        if (changed === "source") yield* from.put("app", "later")
        else yield* Effect.provide(Tenant.transact(Transaction.set(["later"], Uint8Array.of(1))), running)
        const before = yield* contents
        assert.match(yield* failureMessage(copy(from.at("app"), to.at("app"), defaultOptions)), /cannot be resumed/)
        assert.deepStrictEqual(yield* contents, before)
      }
    }))

  it.live("a tenant layer refuses an unfinished copy until the copy is resumed", () =>
    Effect.gen(function*() {
      const [from, to] = [yield* storeWith("app"), yield* storeWith()]
      yield* Effect.exit(copy(from.at("app"), to.at("app"), afterFirstBatch(Effect.interrupt)))
      assert.match(String(yield* Effect.exit(to.put("app", "later"))), /unfinished copy/)
      yield* copy(from.at("app"), to.at("app"), defaultOptions)
      assert.deepStrictEqual(yield* to.contents, { app: ["app"] })
    }))

  it.live("copy rejects a source that is itself an unfinished copy", () =>
    Effect.gen(function*() {
      const store = yield* storeWith("first")
      yield* Effect.exit(copy(store.at("first"), store.at("second"), afterFirstBatch(Effect.interrupt)))
      assert.match(
        yield* failureMessage(copy(store.at("second"), store.at("third"), defaultOptions)),
        /unfinished copy/
      )
    }))

  it.live("copy --restart does not clear a target whose version is behind the source and cannot be advanced", () =>
    Effect.gen(function*() {
      const [from, to] = [yield* storeWith("app"), yield* storeWith("app")]
      yield* from.at("app").backend.advanceVersion!(1_000_000_000_000n)
      yield* from.put("app", "later")
      const behind = { ...to.at("app"), backend: { ...to.at("app").backend, advanceVersion: undefined } }
      const options = { ...defaultOptions, restart: { confirm: Effect.void } }
      assert.match(yield* failureMessage(copy(from.at("app"), behind, options)), /advanceversion/)
      assert.deepStrictEqual(yield* to.contents, { app: ["app"] })
    }))
})
