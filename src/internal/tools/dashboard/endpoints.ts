/**
 * Lists the dashboard's queries, for `routes.ts` to mount: those derived from the admin operations, and those
 * written for one page.
 */
import { endpoints as operations } from "./api/operations.ts"
import { endpoints as activity } from "./queries/activity.ts"
import { endpoints as overview } from "./queries/overview.ts"
import { endpoints as retry } from "./queries/retry.ts"
import { endpoints as server } from "./queries/server.ts"
import { endpoints as servers } from "./queries/servers.ts"
import { endpoints as state } from "./queries/state.ts"

export const QUERIES = [...operations, ...activity, ...overview, ...retry, ...server, ...servers, ...state]
