// The writes that the application's `authorize` allows this user. The page offers no others. The server checks each write
// again, so this only spares the user a refusal.
import { createContext } from "preact"
import { useContext } from "preact/hooks"
import type { Operation } from "../api/types.ts"

export const AllowedOperations = createContext<ReadonlyArray<Operation>>([])

/** Returns a function that says whether the user may make a write. */
export const useIsAllowed = (): (operation: Operation) => boolean => {
  const allowed = useContext(AllowedOperations)
  return (operation) => allowed.includes(operation)
}
