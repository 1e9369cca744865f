// Entry point of the dashboard's browser application.
import { render } from "preact"
import { useEffect, useRef } from "preact/hooks"
import type { About } from "../src/internal/tools/dashboard/apiTypes.ts"
import { usePolled } from "./api.ts"
import { Badge, Loading } from "./components.tsx"
import { ConfirmDialog, Toast } from "./confirmDialog.tsx"
import { Icon, type IconName } from "./icons.tsx"
import { type Route, routeUrl, useRoute } from "./route.ts"
import { signIn } from "./session.ts"
import { Jobs } from "./views/jobs.tsx"
import { Overview } from "./views/overview.tsx"
import { Schedules } from "./views/schedules.tsx"
import { Server } from "./views/server.tsx"
import { Servers } from "./views/servers.tsx"

const VIEWS: ReadonlyArray<{ readonly view: string; readonly title: string; readonly icon: IconName }> = [
  { view: "overview", title: "Overview", icon: "overview" },
  { view: "servers", title: "Servers", icon: "servers" },
  { view: "jobs", title: "Jobs", icon: "jobs" },
  { view: "schedules", title: "Schedules", icon: "schedules" }
]

/** Polling interval of `about`, in milliseconds. The tenant never changes, but the user's authorization can. */
const ABOUT_POLL_MILLIS = 30_000

const App = () => {
  const route = useRoute()
  const { data, failed } = usePolled<About>("about", ABOUT_POLL_MILLIS)
  const main = useRef<HTMLElement>(null)
  const isFirstRender = useRef(true)
  // Move the focus to the start of the content after navigation, as a full page load would.
  useEffect(() => {
    if (!isFirstRender.current) main.current?.focus()
    isFirstRender.current = false
  }, [route.view, route.view === "server" && route.params["definition"], route.params["tuid"], route.params["cursor"]])
  return (
    <>
      <a
        class="skip"
        href="#main"
        onClick={(event) => {
          event.preventDefault()
          main.current?.focus()
        }}
      >
        Skip to content
      </a>
      <Sidebar route={route} about={data} />
      <main ref={main} id="main" tabIndex={-1}>
        {data === undefined
          ? failed === undefined ? null : <Loading failed={failed} />
          : <View route={route} about={data} />}
      </main>
      <ConfirmDialog />
      <Toast />
    </>
  )
}

const Sidebar = ({ about, route }: { readonly route: Route; readonly about: About | undefined }) => (
  <header class="sidebar">
    <div class="sidebar-content">
      <div class="brand">
        <img src="icon.svg" alt="" width={28} height={28} />
        <span>effect-dgen</span>
      </div>
      <nav aria-label="Views">
        <ul>
          {VIEWS.map(({ icon, title, view }) => (
            <li key={view}>
              <a
                href={routeUrl(view)}
                aria-current={route.view === view || (route.view === "server" && view === "servers")
                  ? "page"
                  : undefined}
              >
                <Icon name={icon} />
                <span>{title}</span>
              </a>
            </li>
          ))}
        </ul>
      </nav>
      {about === undefined ? null : (
        <div class="about">
          <span class="about-label">Tenant</span>
          <span class="mono">{about.tenant.join(" / ")}</span>
          {about.store === "" ? null : (
            <>
              <span class="about-label">Store</span>
              <span class="mono">{about.store}</span>
            </>
          )}
          {about.readOnly ? <Badge tone="warn">read only</Badge> : null}
        </div>
      )}
    </div>
  </header>
)

const View = ({ about, route }: { readonly route: Route; readonly about: About }) => {
  const canWrite = !about.readOnly
  switch (route.view) {
    case "servers":
      return <Servers route={route} />
    case "server":
      return <Server route={route} canWrite={canWrite} />
    case "jobs":
      return <Jobs route={route} canWrite={canWrite} />
    case "schedules":
      return <Schedules canWrite={canWrite} />
    default:
      return <Overview />
  }
}

void signIn().finally(() => render(<App />, document.getElementById("app")!))
