/**
 * The event keys of endings. An _ending_ is the wait of an interrupted fiber until its cancelled activity or its child has
 * ended (`run/endings.ts`). The history stores these keys in its marks, so a changed key would stop running executions.
 */
import * as Layout from "./layout.ts"

/** Returns the event key of the ending that waits for `work`. */
export const endingOf = (work: string): string => Layout.toEventKey(["value", `${Layout.ENDING_PREFIX}${work}`])

/** Several fibers can leave one child, so `ordinal` numbers their endings from 1. `child` is the child's event key. */
export const endingOfChild = (child: string, ordinal: number): string => endingOf(`${child}#${ordinal}`)
