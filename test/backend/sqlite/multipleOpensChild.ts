/**
 * A process that opens one database twice. Usage: `node multipleOpensChild.ts <filename> <method> [<copy>]`.
 *
 * The second open uses a worker thread, another name, or the copy of the library in the directory `<copy>`. The process
 * then notifies its parent, writes keys on request, and waits to be killed.
 */
import { Context, Effect, Layer, Scope } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { Worker } from "node:worker_threads"
import type * as Backends from "../../../src/Backend.ts"
import { put, write } from "../../support/driver.ts"
import { withBackend, writeKeys } from "./support.ts"

type Service = Backends.Backend["Service"]

const [filename, method, copy] = process.argv.slice(2) as [string, string, string | undefined]

const openInWorker = (stays: boolean) =>
  Effect.callback<void>((resume) => {
    const running = new Worker(new URL("./multipleOpensWorker.ts", import.meta.url), {
      workerData: { filename, stays }
    })
    running.once("message", () => resume(Effect.void))
    running.once("error", (error) => resume(Effect.die(error)))
  })

const openThroughLink = (name: string, make: (target: string, name: string) => void) =>
  Effect.suspend(() => {
    make(filename, name)
    return withBackend(name, (backend) => write(backend, put("linked", "1")))
  })

/** Opens the database with another copy of the library and leaves it open. */
const openWithLibraryCopy = Effect.gen(function*() {
  const module = (name: string) => Effect.promise(() => import(pathToFileURL(path.join(copy!, "src", name)).href))
  const SqliteBackend = yield* module("SqliteBackend.ts")
  const { Backend } = yield* module("Backend.ts")
  const scope = yield* Scope.make()
  const context = yield* Layer.buildWithScope(SqliteBackend.layer({ filename }) as Layer.Layer<unknown>, scope)
  yield* write(Context.get(context as Context.Context<never>, Backend as never) as Service, put("copy", "1"))
})

const openMethods: Record<string, Effect.Effect<unknown, unknown>> = {
  "a running worker thread": openInWorker(true),
  "a worker thread that exits": openInWorker(false),
  "another copy of the library": openWithLibraryCopy,
  "a hard link": openThroughLink(`${filename}.hard`, fs.linkSync),
  "a symbolic link": openThroughLink(`${filename}.soft`, fs.symlinkSync),
  "a relative path": Effect.suspend(() =>
    withBackend(path.relative(".", filename), (backend) => write(backend, put("relative", "1")))
  )
}

await Effect.runPromise(withBackend(filename, (backend) =>
  Effect.gen(function*() {
    yield* write(backend, put("first", "1"))
    yield* openMethods[method]!
    process.send!("open")
    yield* Effect.callback<void>((resume) => void process.once("message", () => resume(Effect.void)))
    yield* writeKeys(backend, 0, 20)
    process.send!("written")
    // The listener keeps the IPC channel open, and with it the process.
    process.on("message", () => {})
    return yield* Effect.never
  })))
