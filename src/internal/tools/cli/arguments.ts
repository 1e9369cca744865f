/** Arguments and flags that several commands share, and their parsers. */
import * as Flag from "effect/cli/Flag"
import * as Option from "effect/Option"
import * as Input from "../admin/operation/input.ts"
import { STORE_VARIABLE, TENANT_VARIABLE } from "./stores.ts"

const optional = <A>(flag: Flag.Flag<A>, metavar: string, description: string) =>
  flag.pipe(
    Flag.withMetavar(metavar),
    Flag.withDescription(description),
    Flag.optional,
    Flag.map(Option.getOrUndefined)
  )

/** Declares an optional string flag. */
export const optionalString = (name: string, metavar: string, description: string) =>
  optional(Flag.String(name), metavar, description)

export const optionalInt = (name: string, description: string) => optional(Flag.Int(name), "N", description)

export const flag = (name: string, description: string) =>
  Flag.Boolean(name).pipe(Flag.withDescription(description), Flag.withDefault(false))

export const store = optionalString(
  "store",
  "STORE",
  `Store to open: sqlite:FILE, foundationdb:CLUSTERFILE or postgres://USER@HOST/DATABASE (default: ${STORE_VARIABLE})`
)

export const json = flag("json", "Print one JSON object per line")

export const values = flag("values", Input.values.description)

export const yes = flag("yes", "Do not ask for confirmation")

export const all = flag("all", "Read the whole list, however long it is")

export const under = optionalString("under", "PATH", "Run in every tenant below this path, instead of in one --tenant")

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
