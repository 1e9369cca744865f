// The banner that every page shows while the tenant is paused. It explains why no work starts, and offers to resume it.
import { type ComponentChildren, createContext } from "preact"
import { useContext } from "preact/hooks"
import type { PauseStatus } from "../queries/overview.ts"
import { usePolled } from "./api.ts"
import { Badge, None } from "./components.tsx"
import { MutationButton } from "./mutationButton.tsx"

/** It is `undefined` until the first response. */
const IsTenantPaused = createContext<boolean | undefined>(undefined)

/** Shows a status such as "active" only if the tenant is not paused, so that no status contradicts the banner. */
export const UnlessTenantPaused = ({ children }: { readonly children: ComponentChildren }) => {
  const isPaused = useContext(IsTenantPaused)
  if (isPaused === undefined) return <None />
  return isPaused ? <Badge tone="warn">tenant paused</Badge> : <>{children}</>
}

export const WithPauseBanner = (
  { children, tenant }: { readonly tenant: string; readonly children: ComponentChildren }
) => (
  <IsTenantPaused.Provider value={usePolled<PauseStatus>("pause").data?.isPaused}>
    <PauseBanner tenant={tenant} />
    {children}
  </IsTenantPaused.Provider>
)

const PauseBanner = ({ tenant }: { readonly tenant: string }) =>
  useContext(IsTenantPaused)
    ? (
      <p class="problem" role="alert">
        <strong>This tenant is paused.</strong> No handler, timer, job, activity or projection starts.{" "}
        <MutationButton
          tone="primary"
          verb="Resume"
          object="the tenant"
          question={`Resume the tenant ${tenant}?`}
          successText={`Resumed the tenant ${tenant}.`}
          body={{ operation: "tenants.resume" }}
        >
          All processes will start the work that has become due, including its side effects.
        </MutationButton>
      </p>
    )
    : null
