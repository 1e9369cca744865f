/** Arguments and flags that several commands share, and their parsers. */
import * as Argument from "effect/cli/Argument"
import * as Flag from "effect/cli/Flag"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { parseElement, parseElementArgument } from "../admin/tupleSyntax.ts"
import { failUsage, type UsageError } from "./errors.ts"
import { STORE_VARIABLE, TENANT_VARIABLE } from "./stores.ts"

/** Declares an optional string flag. */
export const optionalString = (name: string, metavar: string, description: string) =>
  Flag.String(name).pipe(
    Flag.withMetavar(metavar),
    Flag.withDescription(description),
    Flag.optional,
    Flag.map(Option.getOrUndefined)
  )

export const optionalInt = (name: string, description: string) =>
  Flag.Int(name).pipe(
    Flag.withMetavar("N"),
    Flag.withDescription(description),
    Flag.optional,
    Flag.map(Option.getOrUndefined)
  )

export const flag = (name: string, description: string) =>
  Flag.Boolean(name).pipe(Flag.withDescription(description), Flag.withDefault(false))

export const store = optionalString(
  "store",
  "STORE",
  `Store to open: sqlite:FILE, foundationdb:CLUSTERFILE or postgres://USER@HOST/DATABASE (default: ${STORE_VARIABLE})`
)

export const json = flag("json", "Print one JSON object per line")

export const values = flag("values", "Show values that have no redaction mask (they may contain secrets)")

export const yes = flag("yes", "Do not ask for confirmation")

export const all = flag("all", "List all rows, without a limit")

/** Flags of every command that operates on a tenant. */
export const tenantFlags = {
  store,
  tenant: optionalString(
    "tenant",
    "PATH",
    `Tenant path, as my-app/carts or a JSON array of names (default: ${TENANT_VARIABLE})`
  ),
  json
}

/** Flags of every command that lists pages. */
export const paginationFlags = {
  limit: optionalInt("limit", "Maximum number of rows"),
  cursor: optionalString("cursor", "CURSOR", "Continue from the cursor that a previous page printed"),
  all
}

/** The address of a server: `DEFINITION TUID`. */
export const address = {
  definition: Argument.String("definition").pipe(
    Argument.withDescription("Name of the server's definition, such as Cart")
  ),
  tuid: Argument.String("tuid").pipe(
    Argument.withDescription("Server id, such as [\"cart\",7]. A plain string is a tuid with one element")
  )
}

/** Parses a tuid argument. */
export const parseTuid = (input: string): Effect.Effect<Tuple.Tuple, UsageError> => {
  const parsed = parseElement(input)
  if (Result.isFailure(parsed) && /^\s*\[/.test(input)) {
    return failUsage(`invalid tuid ${JSON.stringify(input)}: ${parsed.failure}`)
  }
  const element = parseElementArgument(input)
  if (!Array.isArray(element)) return Effect.succeed([element])
  return element.length > 0 ? Effect.succeed(element) : failUsage("a tuid must have at least one element")
}

/** Parses a job type or job id argument. */
export const parseTypeOrId = (input: string): Tuple.Element => parseElementArgument(input)
