/**
 * Lists the tenants of a store from its directory, the backend's tree of tenant paths. It also checks that a tenant
 * exists, because opening a misspelt one would create it. A path that is only a prefix of other paths is not a tenant,
 * if the backend can tell the difference.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Stream from "effect/Stream"
import { Backend } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { checkPath } from "../../../store/tenant/path.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { type InvalidOption, NameNotFound } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import * as Pagination from "../operation/listOptions.ts"
import { ROWS_AT_A_TIME } from "../operation/scan.ts"

/** Returns whether a tenant exists, or `undefined` if the backend cannot tell. */
export const exists = (path: ReadonlyArray<string>): Effect.Effect<boolean | undefined, BackendError, Backend> =>
  Effect.andThen(
    checkPath("Admin.tenants.exists", path),
    Effect.flatMap(Backend, ({ directory }) => directory.exists?.(path) ?? Effect.undefined)
  )

const compareNames = (a: string, b: string): number => Buffer.compare(Buffer.from(a), Buffer.from(b))

type Directory = Backend["Service"]["directory"]

type Paths = Stream.Stream<ReadonlyArray<string>, BackendError>

/** The children of a path are read together with it if it has at most this many. */
const FEW_CHILDREN = 4

const readChildNames = (directory: Directory, path: ReadonlyArray<string>) =>
  Effect.map(directory.list?.(path) ?? Effect.succeed([]), (names) => names.toSorted(compareNames))

/** Reads a path, and returns the stream of its tenant and of those below it. */
const readSubtree = Effect.fnUntraced(function*(
  directory: Directory,
  path: ReadonlyArray<string>
): Effect.fn.Return<Paths, BackendError> {
  const [isTenant, names] = yield* Effect.all(
    [directory.exists?.(path) ?? Effect.succeed(true), readChildNames(directory, path)],
    { concurrency: 2 }
  )
  const below = names.length > FEW_CHILDREN
    ? streamChildren(directory, path, names)
    : yield* readChildren(directory, path, names)
  return isTenant ? Stream.prepend(below, [path]) : below
})

/** Reads some children of a path concurrently, so that they share their round trips. */
const readChildren = (
  directory: Directory,
  path: ReadonlyArray<string>,
  names: ReadonlyArray<string>
): Effect.Effect<Paths, BackendError> =>
  Effect.map(
    Effect.forEach(names, (name) => readSubtree(directory, [...path, name]), { concurrency: "unbounded" }),
    (subtrees) => Stream.flatten(Stream.fromIterable(subtrees))
  )

const streamChildren = (directory: Directory, path: ReadonlyArray<string>, names: ReadonlyArray<string>): Paths =>
  Stream.flatMap(
    Stream.fromIterable(Arr.chunksOf(names, ROWS_AT_A_TIME)),
    (chunk) => Stream.unwrap(readChildren(directory, path, chunk))
  )

/** Streams the tenants below `path` depth-first, in name order. Starts after the relative path `after`, if given. */
const descendants = (
  directory: Directory,
  path: ReadonlyArray<string>,
  [after, ...afterRest]: ReadonlyArray<string> = []
): Paths =>
  Stream.unwrap(Effect.map(readChildNames(directory, path), (names) => {
    if (after === undefined) return streamChildren(directory, path, names)
    return Stream.concat(
      names.includes(after) ? descendants(directory, [...path, after], afterRest) : Stream.empty,
      streamChildren(directory, path, names.filter((name) => compareNames(name, after) > 0))
    )
  }))

const tenantNotFound = (path: ReadonlyArray<string>) =>
  Effect.fail(new NameNotFound({ kind: "tenant", missing: printElement(path) }))

/** Fails if the tenant is known not to exist. Call it before `Tenant.layer`, which would create the tenant. */
export const requireTenant = (path: ReadonlyArray<string>): Effect.Effect<void, NameNotFound | BackendError, Backend> =>
  Effect.flatMap(exists(path), (isTenant) => isTenant === false ? tenantNotFound(path) : Effect.void)

/** Streams the tenant paths below `under` in name order, starting after the relative path `after`. */
const streamTenants = (
  under: ReadonlyArray<string> = [],
  after: ReadonlyArray<string> = []
): Stream.Stream<ReadonlyArray<string>, NameNotFound | BackendError, Backend> =>
  Stream.unwrap(Effect.gen(function*() {
    const { directory } = yield* Backend
    if (Array.isArray(under) && under.length === 0) return descendants(directory, under, after)
    yield* checkPath("Admin.tenants.list", under)
    if (after.length > 0) return descendants(directory, under, after)
    return Stream.orElseIfEmpty(descendants(directory, under), () => Stream.fromEffectDrain(requireTenant(under)))
  }))

/** Maximum and default number of tenants in one page. */
const MAX_PAGE_SIZE = 1_000
const DEFAULT_PAGE_SIZE = 100

/**
 * Options of `Admin.tenants.list`. `limit` is from 1 to 1,000 and defaults to 100.
 *
 * @stability unstable
 */
export interface TenantListOptions extends Pagination.ListOptions {
  /** Lists only the tenants below this path. Default: all tenants of the store. */
  readonly under?: ReadonlyArray<string> | undefined
}

/** Decodes a cursor, which is the packed path of the last listed tenant, relative to `under`. */
const decodeCursor = (cursor = ""): Effect.Effect<ReadonlyArray<string>, InvalidOption> =>
  Effect.flatMap(Pagination.validateCursor(cursor), () => {
    const path = Result.getOrUndefined(Tuple.unpackResult(Bytes.fromHex(cursor)))
    return path?.every((name) => typeof name === "string") ? Effect.succeed(path) : Pagination.invalidCursor(cursor)
  })

/** `streamTenants` validates `under`. */
const SELECTION = {
  under: Input.fromValidator<ReadonlyArray<string> | undefined>(
    () => undefined,
    undefined,
    "Only tenants below this path"
  ),
  cursor: Input.cursor
}

export const listAllTenants = (
  input?: Omit<TenantListOptions, "limit">
): Stream.Stream<ReadonlyArray<string>, InvalidOption | NameNotFound | BackendError, Backend> =>
  Stream.unwrap(Effect.flatMap(
    Input.decodeCall({ options: SELECTION }, [input]),
    ({ cursor, under }) => Effect.map(decodeCursor(cursor), (after) => streamTenants(under, after))
  ))

export const listTenants = Effect.fnUntraced(function*(
  input?: TenantListOptions
): Effect.fn.Return<Page<ReadonlyArray<string>>, InvalidOption | NameNotFound | BackendError, Backend> {
  const fields = { ...SELECTION, limit: Input.limit(DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE) }
  const { limit, ...options } = yield* Input.decodeCall({ options: fields }, [input])
  const paths = yield* Stream.runCollect(Stream.take(listAllTenants(options), limit + 1))
  const items = paths.slice(0, limit)
  if (paths.length <= limit) return { items, cursor: undefined }
  return { items, cursor: Bytes.toHex(Tuple.pack(items.at(-1)!.slice(options.under?.length))) }
})
