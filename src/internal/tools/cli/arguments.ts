/** Arguments and flags that several commands share, and their parsers. */
import * as Argument from "effect/cli/Argument"
import * as Flag from "effect/cli/Flag"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { parseElementArgument, parseElement } from "../admin/tupleSyntax.ts"
import { usage, type UsageError } from "./errors.ts"
import { STORE_VARIABLE, TENANT_VARIABLE } from "./stores.ts"

/** Declares an optional string flag. */
export const text = (name: string, metavar: string, description: string) =>
  Flag.String(name).pipe(
    Flag.withMetavar(metavar),
    Flag.withDescription(description),
    Flag.optional,
    Flag.map(Option.getOrUndefined)
  )

export const whole = (name: string, description: string) =>
  Flag.Int(name).pipe(
    Flag.withMetavar("N"),
    Flag.withDescription(description),
    Flag.optional,
    Flag.map(Option.getOrUndefined)
  )

export const flag = (name: string, description: string) =>
  Flag.Boolean(name).pipe(Flag.withDescription(description), Flag.withDefault(false))

export const store = text(
  "store",
  "STORE",
  `Store to open: sqlite:FILE, foundationdb:CLUSTERFILE or postgres://USER@HOST/DATABASE (default: ${STORE_VARIABLE})`
)

export const json = flag("json", "Print one JSON object per line")

export const values = flag("values", "Show values that have no redaction mask (they may contain secrets)")

export const yes = flag("yes", "Delete without asking for confirmation")

/** Flags of every command that operates on a tenant. */
export const where = {
  store,
  tenant: text("tenant", "PATH", `Tenant path, as my-app/carts or a JSON array of names (default: ${TENANT_VARIABLE})`),
  json
}

/** Flags of every command that lists pages. */
export const paging = {
  limit: whole("limit", "Maximum number of rows"),
  cursor: text("cursor", "CURSOR", "Continue from the cursor that a previous page printed"),
  all: flag("all", "List all rows, without a limit")
}

/** The address of a server: `DEFINITION TUID`. */
export const address = {
  definition: Argument.String("definition").pipe(Argument.withDescription("Name of the server's definition, such as Cart")),
  tuid: Argument.String("tuid").pipe(
    Argument.withDescription("Server id, such as [\"cart\",7]. A plain string is a tuid with one element")
  )
}

export const type = Argument.String("type").pipe(Argument.withDescription("Job type, such as mail, 7 or [\"mail\",\"de\"]"))

export const id = (of: string) => Argument.String("id").pipe(Argument.withDescription(`Id of ${of}`))

/** Parses a tuid argument. */
export const tuidOf = (text: string): Effect.Effect<Tuple.Tuple, UsageError> => {
  const parsed = parseElement(text)
  if (Result.isFailure(parsed) && /^\s*\[/.test(text)) {
    return usage(`invalid tuid ${JSON.stringify(text)}: ${parsed.failure}`)
  }
  const element = parseElementArgument(text)
  if (!Array.isArray(element)) return Effect.succeed([element])
  return element.length > 0 ? Effect.succeed(element) : usage("a tuid must have at least one element")
}

/** Parses a job type or job id argument. */
export const elementOf = (text: string): Tuple.Element => parseElementArgument(text)
