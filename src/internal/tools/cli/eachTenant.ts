/**
 * Implements `--under`, which runs a command in every tenant below a path, at any depth, instead of in one. Each line of
 * the output names its tenant. A tenant that fails is reported, and the command goes on with the next.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import { Backend } from "../../../Backend.ts"
import { type BackendError, isBackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { findTenant, layerOfFound } from "../../store/lifecycle/layer.ts"
import { formatTenantPath } from "../../store/tenant/path.ts"
import { plural } from "../admin/display/format.ts"
import { listAllTenants } from "../admin/tenants/list.ts"
import { exitCodeFor, failUsage, NotFound, TenantsFailed } from "./errors.ts"
import { inStore, inTenant, openStore, parseTenantPath, type TenantSelection } from "./stores.ts"
import { CurrentOutput, type Output, writeNote } from "./terminal/output.ts"

type Path = ReadonlyArray<string>

/** The values of `--store`, and of `--tenant` or `--under`. */
export interface Selection extends TenantSelection {
  readonly under?: string | undefined
}

/** Narrows a command to some of the tenants, about which the operator is asked first. */
export interface Narrowing<E> {
  /** Runs in each tenant, and returns whether the command applies to it. */
  readonly select: Effect.Effect<boolean, E, Tenant | Output>
  readonly confirm: (count: number) => Effect.Effect<void, E, Output>
}

interface Options<E> {
  readonly narrowing?: Narrowing<E> | undefined
  /** Replaces the error of a store or a tenant that cannot be opened. */
  readonly onUnreadable?: (error: BackendError) => E
}

/** Runs `use` in each of the tenants that still exists, and returns its results. Adds each failure to `failures`. */
const visit = Effect.fnUntraced(function*<A, E>(
  paths: ReadonlyArray<Path>,
  use: Effect.Effect<A, E, Tenant | Output>,
  { failures, mapError }: { readonly failures: Array<unknown>; readonly mapError: (error: unknown) => unknown }
) {
  const backend = yield* Backend
  const output = yield* CurrentOutput
  const results: Array<{ readonly path: Path; readonly result: A }> = []
  const runIn = Effect.fnUntraced(function*(path: Path) {
    const found = yield* findTenant(backend, path)
    if (found !== undefined) results.push({ path, result: yield* Effect.provide(use, layerOfFound(found)) })
  })
  const report = (cause: Cause.Cause<unknown>) => {
    const error = mapError(Cause.squash(cause))
    failures.push(error)
    return Effect.forEach(formatThrownMessage(error).split("\n"), writeNote)
  }
  for (const path of paths) {
    yield* Effect.provideService(Effect.catchCause(runIn(path), report), CurrentOutput, { ...output, tenant: path })
  }
  return results
})

/** Runs an effect in the tenant of `--tenant`, or in all those of `--under`. */
export const inSelectedTenants = Effect.fnUntraced(function*<E, E2 = never>(
  selection: Selection,
  use: Effect.Effect<unknown, E, Tenant | Output>,
  { narrowing, onUnreadable }: Options<E2> = {}
) {
  if (selection.under === undefined) return yield* Effect.asVoid(inTenant(selection, use))
  if (selection.tenant !== undefined) return yield* failUsage("pass either --tenant or --under, but not both")
  const under = yield* parseTenantPath("under", selection.under)
  const backend = yield* openStore(selection)
  const paths = yield* inStore(backend, Stream.runCollect(listAllTenants({ under })))
  const failures: Array<unknown> = []
  const mapError = (error: unknown) => onUnreadable && isBackendError(error) ? onUnreadable(error) : error
  const run = <A, E3>(tenants: ReadonlyArray<Path>, effect: Effect.Effect<A, E3, Tenant | Output>) =>
    inStore(backend, visit(tenants, effect, { failures, mapError }))
  const results = yield* run<unknown, E | E2>(paths, narrowing?.select ?? use)
  if (results.length + failures.length === 0) {
    return yield* new NotFound({ message: `there is no tenant below ${formatTenantPath(under)}` })
  }
  if (narrowing !== undefined) {
    const selected = results.filter(({ result }) => result === true).map(({ path }) => path)
    yield* narrowing.confirm(selected.length)
    yield* run(selected, use)
  }
  if (failures.length === 0) return
  const [exitCode, ...others] = new Set(failures.map(exitCodeFor))
  return yield* new TenantsFailed({
    message: `the command failed in ${failures.length} of ${plural(paths.length, "tenant")}. See the lines above`,
    exitCode: others.length === 0 ? exitCode! : 1
  })
}, Effect.scoped)
