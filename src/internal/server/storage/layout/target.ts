/** The server that an operation refers to, which need not run in this process. */
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Definition } from "../../definition/model/model.ts"
import type { ServerKeys } from "./layout.ts"

/** A server within the tenant of the current transaction. */
export interface Recipient {
  readonly definition: Definition
  readonly keys: ServerKeys
}

/** A server, and the tenant layer through which it is reached. */
export interface ClientTarget extends Recipient {
  readonly tenant: TenantRuntime
}
