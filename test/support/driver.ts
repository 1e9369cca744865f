/**
 * Helpers that run transactions directly on a backend's driver interface, bypassing the library's transaction layer.
 */
import { Effect, Layer } from "effect"
import { Backend, MemoryBackend } from "effect-dgen"
import { type CommitHook, interceptCommits } from "./interceptCommits.ts"

type Driver = Backend.DriverTransaction

export const bytes = (text: string): Uint8Array => new Uint8Array(Buffer.from(text, "latin1"))
export const text = (value: Uint8Array | undefined): string | undefined =>
  value === undefined ? undefined : Buffer.from(value).toString("latin1")
export const point = (key: string): Backend.KeyRange => ({ begin: bytes(key), end: bytes(`${key}\0`) })
export const between = (begin: string, end: string): Backend.KeyRange => ({ begin: bytes(begin), end: bytes(end) })
export const put = (key: string, value: string): Backend.Mutation => ({
  op: "set",
  key: bytes(key),
  value: bytes(value)
})
export const clear = (key: string): Backend.Mutation => ({ op: "clear", key: bytes(key) })

const writeConflict = (mutation: Backend.Mutation): ReadonlyArray<Backend.KeyRange> =>
  mutation.op === "clearRange"
    ? [{ begin: mutation.begin, end: mutation.end }]
    : mutation.op === "versionstampedKey"
    ? []
    : [point(text(mutation.key)!)]

export const get = (driver: Driver, key: string) => Effect.map(driver.get(bytes(key)), text)

export const range = (driver: Driver, begin: string, end: string, limit = Infinity, reverse = false) =>
  Effect.map(
    driver.getRange(bytes(begin), bytes(end), { limit, reverse }),
    (rows) => rows.map(({ key, value }) => [text(key)!, text(value)!] as const)
  )

export const commit = (
  driver: Driver,
  mutations: ReadonlyArray<Backend.Mutation>,
  options: {
    readonly reads?: ReadonlyArray<Backend.KeyRange>
    readonly watches?: ReadonlyArray<Backend.WatchRequest>
    readonly accepted?: () => void
  } = {}
) =>
  driver.commit(
    {
      mutations,
      readConflicts: options.reads ?? [],
      writeConflicts: mutations.flatMap(writeConflict),
      watches: options.watches ?? []
    },
    options.accepted ?? (() => {})
  )

/** Runs `use` with a new driver transaction and closes the transaction afterwards. */
export const withDriver = <A, E>(
  backend: Backend.Backend["Service"],
  use: (driver: Driver) => Effect.Effect<A, E>
) => Effect.acquireUseRelease(backend.begin, use, (driver) => Effect.sync(() => driver.close()))

/** Commits the mutations in a transaction without reads. */
export const write = (backend: Backend.Backend["Service"], ...mutations: ReadonlyArray<Backend.Mutation>) =>
  withDriver(backend, (driver) => commit(driver, mutations))

/** Returns the tag of the effect's failure reason, or `"success"`. */
export const outcome = <A, R = never>(effect: Effect.Effect<A, { readonly reason: { readonly _tag: string } }, R>) =>
  Effect.match(effect, { onFailure: (error) => error.reason._tag, onSuccess: () => "success" })

/** Returns a memory backend that passes every commit with mutations through `hook`. */
export const memoryWithCommitHook = (hook: CommitHook) =>
  Layer.effect(Backend.Backend, Backend.Backend.useSync((backend) => interceptCommits(backend, hook))).pipe(
    Layer.provide(MemoryBackend.layer)
  )
