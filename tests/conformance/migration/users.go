package migration

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"holdfast/conformance/rig"
)

// errorOf drops a response.
func errorOf[Response any](_ Response, err error) error { return err }

// enableUsers creates users and roles with every kind of permission, and enables authentication.
func enableUsers(t *rig.T, c *clientv3.Client) {
	ctx := t.Ctx
	permit := func(role, key, end string, kind clientv3.PermissionType) error {
		return errorOf(c.RoleGrantPermission(ctx, role, key, end, kind))
	}
	t.Must("create users and roles", errors.Join(
		errorOf(c.RoleAdd(ctx, "root")),
		errorOf(c.RoleAdd(ctx, "app")),
		errorOf(c.RoleAdd(ctx, "audit")),
		errorOf(c.RoleAdd(ctx, "unused")),
		permit("app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite)),
		permit("app", "inbox", "", clientv3.PermissionType(clientv3.PermWrite)),
		permit("audit", "{", "\x00", clientv3.PermissionType(clientv3.PermRead)),
		errorOf(c.UserAdd(ctx, root.Name, root.Password)),
		errorOf(c.UserAdd(ctx, alice.Name, alice.Password)),
		errorOf(c.UserAddWithOptions(ctx, "robot", "", &clientv3.UserAddOptions{NoPassword: true})),
		errorOf(c.UserGrantRole(ctx, root.Name, "root")),
		errorOf(c.UserGrantRole(ctx, alice.Name, "audit")),
		errorOf(c.UserGrantRole(ctx, alice.Name, "app")),
		errorOf(c.AuthEnable(ctx))))
}

// users describes all users and roles.
func users(t *rig.T, client *clientv3.Client) (lines []string) {
	userList, err := client.UserList(t.Ctx)
	t.Must("list the users", err)
	for _, name := range userList.Users {
		user, err := client.UserGet(t.Ctx, name)
		t.Must("get a user", err)
		lines = append(lines, fmt.Sprintf("user %s with roles %q", name, user.Roles))
	}
	roleList, err := client.RoleList(t.Ctx)
	t.Must("list the roles", err)
	for _, name := range roleList.Roles {
		lines = append(lines, "role "+name)
		// Since version 3.5, etcd shows a permission of this role that it does not store.
		if name == "root" {
			continue
		}
		role, err := client.RoleGet(t.Ctx, name)
		t.Must("get a role", err)
		for _, p := range role.Perm {
			lines = append(lines, fmt.Sprintf("%v from %q to %q", p.PermType, p.Key, p.RangeEnd))
		}
	}
	return lines
}

// checkLogins checks that a store enforces what enableUsers has set up. It changes nothing.
func checkLogins(t *rig.T, store string, endpoints []string) {
	expect := func(what string, want, got error) {
		t.Check(errors.Is(got, want), "%s: %s: want error %v, got %v", store, what, want, got)
	}
	_, err := t.Dial(endpoints, rig.Login{Name: alice.Name, Password: root.Password})
	expect("wrong password", rpctypes.ErrAuthFailed, err)
	anonymous := t.Client(endpoints, rig.Login{})
	expect("no login", rpctypes.ErrUserEmpty, errorOf(anonymous.Get(t.Ctx, "app/01")))
	_, err = anonymous.Authenticate(t.Ctx, "robot", "")
	t.Check(err != nil, "%s: a user without a password has logged in", store)

	c, denied := t.Client(endpoints, alice), rpctypes.ErrPermissionDenied
	expect("read a prefix", nil, errorOf(c.Get(t.Ctx, "app/", clientv3.WithPrefix())))
	expect("read to the end", nil, errorOf(c.Get(t.Ctx, "{tag}/", clientv3.WithFromKey())))
	expect("delete a missing key", nil, errorOf(c.Delete(t.Ctx, "inbox")))
	expect("read a write-only key", denied, errorOf(c.Get(t.Ctx, "inbox")))
	expect("write a read-only key", denied, errorOf(c.Put(t.Ctx, "{tag}/01", "")))
	expect("read another key", denied, errorOf(c.Get(t.Ctx, "large/1")))
}
