/**
 * Golden files of stored states, one per state version. Write a sample while its version is the latest, and commit it
 * to the repository. A test then reads all samples with the current definition, which detects schema or migration
 * changes that would make a stored state unreadable.
 *
 * A sample is a JSON file, such as `version-3.json`, with the state's stored keys and values in hexadecimal. Use one
 * folder per definition.
 *
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Schema from "effect/Schema"
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises"
import { join } from "node:path"
import { formatThrownMessage } from "../internal/base/diagnostics/formatError.ts"
import { fromHex, toHex } from "../internal/base/encoding/bytes.ts"
import { type Definition, DefinitionKey } from "../internal/server/definition/model/model.ts"
import * as StateCodec from "../internal/server/state/codec.ts"
import { ServerKeys } from "../internal/server/storage/layout/layout.ts"
import * as Header from "../internal/server/storage/rows/header.ts"
import { readState } from "../internal/server/storage/state/state.ts"
import type { Attempt } from "../internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../internal/store/transaction/attempt/service.ts"
import * as MemoryBackend from "../MemoryBackend.ts"
import * as Tenant from "../Tenant.ts"
import type { Transaction } from "../Transaction.ts"
import * as Tuple from "../Tuple.ts"

/**
 * A sample cannot be written, or the current definition cannot read it.
 *
 * @since 0.1.0
 * @category errors
 */
export class SampleError extends Schema.TaggedError<SampleError>("effect-dgen/testing/SampleError")("SampleError", {
  file: Schema.String,
  problem: Schema.String
}) {
  override get message(): string {
    return `${this.file}: ${this.problem}`
  }
}

/**
 * The state of a sample, as decoded by the current definition.
 *
 * @since 0.1.0
 * @category models
 */
export interface Sample {
  readonly file: string
  readonly version: number
  readonly state: unknown
}

interface Service {
  readonly [DefinitionKey]?: Definition
}

const getDefinition = (service: unknown): Definition => {
  const definition = (service as Service | undefined)?.[DefinitionKey]
  if (definition === undefined) {
    throw new TypeError("StateSamples: the first argument must be a class created with DgenServer.Service")
  }
  return definition
}

const Rows = Schema.Array(Schema.Tuple([Schema.String, Schema.String]))
const File = Schema.Struct({ server: Schema.String, version: Schema.Int, rows: Rows })

/** Runs a transaction on the keys of one server in a new in-memory store. */
const inEmptyStore = <A, E>(
  file: string,
  definition: Definition,
  body: (tx: Attempt, keys: ServerKeys) => Effect.fn.Return<A, E, Transaction>
): Effect.Effect<A, SampleError> =>
  Tenant.transact(withAttempt((tx) => Effect.gen(() => body(tx, new ServerKeys(tx.prefix, ["sample"], definition)))))
    .pipe(
      Effect.provide(Tenant.layer(["samples"]).pipe(Layer.provide(MemoryBackend.layer))),
      Effect.mapError((error) => new SampleError({ file, problem: formatThrownMessage(error) }))
    )

const tryFileOperation = <A>(file: string, run: () => Promise<A>): Effect.Effect<A, SampleError> =>
  Effect.tryPromise({ try: run, catch: (thrown) => new SampleError({ file, problem: formatThrownMessage(thrown) }) })

/**
 * Writes a state as the sample of the latest version, replacing any existing sample, and returns the file's path. Fails
 * with `SampleError` if the state does not match its schema or the file cannot be written.
 *
 * @since 0.1.0
 * @category samples
 */
export const write = (
  service: unknown,
  options: { readonly folder: string; readonly state: unknown }
): Effect.Effect<string, SampleError> =>
  Effect.gen(function*() {
    const definition = getDefinition(service)
    const version = Header.latestStateVersion(definition)
    const file = join(options.folder, `version-${version}.json`)
    const rows = yield* inEmptyStore(file, definition, function*(tx, keys) {
      yield* StateCodec.make(definition.state).writeIn(tx, keys.state, undefined, options.state)
      const { begin, end } = Tuple.range([], keys.state)
      const written = yield* tx.getRange(begin, end)
      return written.map(({ key, value }) => [toHex(key.subarray(keys.state.length)), toHex(value)] as const)
    })
    const text = `${JSON.stringify({ server: definition.name, version, rows }, undefined, 2)}\n`
    yield* tryFileOperation(file, () => mkdir(options.folder, { recursive: true }))
    yield* tryFileOperation(file, () => writeFile(file, text))
    return file
  })

/**
 * Reads all samples in a folder with the current definition, as a server would, and returns them in version order.
 * Fails with `SampleError` at the first unreadable sample, or if any of the definition's versions has no sample.
 *
 * **Example** (Writing a sample and reading it again)
 *
 * ```ts import.meta.vitest
 * import { Effect, Schema } from "effect"
 * import { DgenServer } from "effect-dgen"
 * import { StateSamples } from "effect-dgen/testing"
 * import { mkdtempSync, rmSync } from "node:fs"
 * import { tmpdir } from "node:os"
 * import { join } from "node:path"
 *
 * class Cart extends DgenServer.Service<Cart>()("Cart", { state: Schema.Array(Schema.String), messages: {} }) {}
 *
 * // In an application, use a folder of your repository.
 * const folder = mkdtempSync(join(tmpdir(), "samples-"))
 * await Effect.runPromise(StateSamples.write(Cart, { folder, state: ["ink"] }))
 * const samples = await Effect.runPromise(StateSamples.check(Cart, { folder }))
 * rmSync(folder, { recursive: true })
 * samples.map((sample) => sample.state) // => [["ink"]]
 * ```
 *
 * @since 0.1.0
 * @category samples
 */
export const check = (
  service: unknown,
  options: { readonly folder: string }
): Effect.Effect<ReadonlyArray<Sample>, SampleError> =>
  Effect.gen(function*() {
    const definition = getDefinition(service)
    const { folder } = options
    const names = yield* tryFileOperation(folder, () => readdir(folder))
    const files = names.filter((name) => name.endsWith(".json")).map((name) => join(folder, name))
    const samples = yield* Effect.forEach(files, (file) => read(definition, file))
    samples.sort((a, b) => a.version - b.version)
    for (let version = 1; version <= Header.latestStateVersion(definition); version++) {
      if (samples.some((sample) => sample.version === version)) continue
      const problem = `there is no sample of version ${version}; create one with StateSamples.write`
      return yield* new SampleError({ file: folder, problem })
    }
    return samples
  })

const read = Effect.fnUntraced(function*(definition: Definition, file: string) {
  const json: unknown = yield* tryFileOperation(file, () => readFile(file, "utf8").then(JSON.parse))
  const { rows, version } = yield* Effect.mapError(
    Schema.decodeUnknownEffect(File)(json),
    ({ message }) => new SampleError({ file, problem: message })
  )
  const { state } = yield* inEmptyStore(file, definition, function*(tx, keys) {
    for (const [key, value] of rows) tx.set(Buffer.concat([keys.state, fromHex(key)]), fromHex(value))
    return yield* readState(definition, keys, { ...Header.initialHeader(definition), stateVersion: version })
  })
  return { file, version, state } satisfies Sample
})
